"""A job that undoes gives up its failed child, with messages in the orders that matter."""

import pytest
from msgspec.structs import replace
from tests.core import playing
from tests.core.test_remote_parents import Partitions

from tidelog.core.changelog import awaited_children
from tidelog.core.decision import Decision
from tidelog.core.messages import ChildEnded, StartChild

SAGA, CHILD = "a/saga", "f/child"
UNDO = {"name": "on-cancel:x", "value": {}, "marks": ["on_cancel"]}


def record(all_: Partitions, job_id: str, **step: object) -> None:
    all_.do(job_id, {"type": "record_step", "worker_id": "w", **playing.lease(job_id), **step})


def failing(*, has_undo: bool = False, **options: object) -> Partitions:
    """The child is dead-lettered, and the message about that is on its way."""
    all_ = Partitions()
    all_.enqueue(SAGA)
    all_.do(SAGA, playing.claim("a", "w"))
    record(all_, SAGA, **UNDO)
    record(all_, SAGA, kind="Call", name="call#1:k", value={"job_id": CHILD, "wire_name": "work", **options})
    all_.deliver_all()
    all_.do(CHILD, playing.claim("f", "w"))
    if has_undo:
        record(all_, CHILD, **UNDO)
    all_.do(CHILD, playing.report("w", playing.dead(CHILD)))
    return all_


def undo(all_: Partitions) -> None:
    all_.do(SAGA, playing.report("w", playing.lease(SAGA, outcome="Cancelled")))


def waits(all_: Partitions) -> bool:
    return bool(all_.of(SAGA).state.jobs[SAGA].open_calls())


@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize("has_undo", [True, False])
def test_messages_may_cross_come_twice_and_meet_a_takeover(is_known: bool, has_undo: bool) -> None:
    all_ = failing(has_undo=has_undo)
    failure = all_.messages[0]
    if is_known:
        all_.deliver_all()
    undo(all_)
    assert [each.child_id for each in awaited_children(all_.of(SAGA).changelog)] == [CHILD]
    all_.messages.extend([failure, *all_.messages])
    while all_.messages:
        all_.restart()
        all_.deliver()
    assert (all_.state(CHILD), waits(all_)) == (("Scheduled", True) if has_undo else ("Cancelled", False))


def test_a_child_that_is_requeued_and_fails_meanwhile_is_cancelled() -> None:
    all_ = failing()
    all_.deliver_all()
    undo(all_)
    all_.do(CHILD, playing.requeue(CHILD))
    all_.do(CHILD, playing.claim("f", "w"))
    all_.deliver_all()
    assert waits(all_)
    all_.do(CHILD, playing.report("w", playing.dead(CHILD)))
    all_.deliver_all()
    assert (all_.state(CHILD), waits(all_)) == ("Cancelled", False)


def test_a_failed_child_undoes_although_another_job_has_its_unique_key() -> None:
    all_ = failing(has_undo=True, unique_key="u")
    all_.enqueue("f/other", unique_key="u")
    undo(all_)
    all_.deliver_all()
    all_.restart()
    assert (all_.state(CHILD), waits(all_)) == ("Scheduled", True)
    all_.do(CHILD, playing.claim("f", "w", max_jobs=2))
    assert (all_.state(CHILD), all_.state("f/other")) == ("Leased", "Scheduled")


def test_a_caller_does_not_wait_for_an_engine_that_ignores_the_new_fields() -> None:
    all_ = failing()
    all_.deliver_all()
    undo(all_)
    for kind, field in ((StartChild, "gives_up"), (ChildEnded, "is_cancellable")):
        all_.messages.append(replace(all_.messages.pop(), **{field: False}))
        all_.deliver(kind)
    assert (all_.state(CHILD), waits(all_), list(all_.messages)) == ("DeadLettered", False, [])


def test_a_requeue_gives_up_the_children_that_an_older_engine_has_left(monkeypatch) -> None:
    all_ = failing()
    all_.deliver_all()
    with monkeypatch.context() as older:
        older.setattr(Decision, "settle_children", lambda *_: None)
        undo(all_)
    all_.do(SAGA, playing.claim("a", "w"))
    all_.do(SAGA, playing.report("w", playing.dead(SAGA, 2)))
    all_.do(SAGA, playing.requeue(SAGA))
    assert waits(all_)
    all_.deliver_all()
    assert (all_.state(CHILD), waits(all_)) == ("Cancelled", False)
