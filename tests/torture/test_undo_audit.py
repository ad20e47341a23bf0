"""The audit finds each way to break the rule of undos, and books that do not balance."""

import orjson
import pytest
from msgspec.structs import replace
from tests.core.playing import Script, cancel, claim, dead, enqueue, lease, report, requeue, success
from tests.torture.audit import Audit
from tests.torture.books import Account
from tests.torture.jobs import Kind
from tests.torture.journal import Journal
from tests.torture.undos import check_undos

from tidelog_events.codec import decode_transition
from tidelog_events.states import JobState

SAGA = f"q/{Kind.SAGA}.1"


def step(attempt, name, **fields):
    return {"type": "record_step", "worker_id": "w", **lease(SAGA, attempt), "name": name, **fields}


def call(attempt, name):
    child = {"job_id": f"kids/{name[-1]}", "wire_name": "work"}
    return step(attempt, f"call#1:{name}", kind="Call", value=child)


@pytest.fixture(scope="module")
def log():
    """A saga with two undos and an open child is cancelled. It loses a lease, and needs a requeue."""
    script = Script()
    undos = [step(1, f"on-cancel:{name}", value={}, marks=["on_cancel"]) for name in "ab"]
    forward = [enqueue(SAGA, wire_name=Kind.SAGA), claim("q", "w"), *undos, call(1, "c")]
    cancelling = [
        report("w", lease(SAGA, outcome="Returned")),
        cancel(SAGA),
        claim("q", "w", lease_seconds=5),
    ]
    undoing = [claim("q", "w"), report("w", dead(SAGA, 3)), requeue(SAGA), claim("q", "w")]
    for name in "ba":
        undoing += [
            call(1, f"undo:{name}"),
            claim("kids", "w"),
            report("w", success(f"kids/{name}", output=1)),
        ]
    undoing.append(report("w", lease(SAGA, outcome="Cancelled")))
    printed = script.do_all(0, forward + cancelling).transitions + script.do_all(9, undoing).transitions
    return [decode_transition(orjson.dumps(event)) for event in printed]


@pytest.mark.parametrize(
    ("subject", "change", "problem"),
    [
        ("undo:a", None, "Cancelled without ['undo:a']"),
        ("undo:b", {"name": "ended#1:undo:b", "kind": "CallFailed"}, "the newest undo is ['undo:b']"),
        ("call#1:undo:b", {"name": "call#1:undo:a"}, "the newest undo is ['undo:b']"),
        ("ended#1:c", None, "before ['call#1:c'] had ended"),
        ("on-cancel:a", {"marks": ("no_return",)}, "the newest undo is []"),
        ("on-cancel:b", {"marks": ("no_return",)}, "has none"),
        ("cancelled", None, "but was not cancelled"),
        ("cancelled", {"state": JobState.LEASED}, "while its handler ran"),
        ("cancelled", {"value": b'"another"'}, "original cause"),
        ("undo:a", {"child": None}, "went forward"),
        ("Cancelled", {"state": JobState.SUCCEEDED}, "went forward"),
        ("LeaseExpired", {"state": JobState.DEAD_LETTERED}, "because a lease expired"),
        ("Requeued", {"kept_steps": 1}, "lost the record on-cancel:b"),
        ("Requeued", {"sequence": 1_000}, "requeued after it had undone"),
    ],
)
def test_a_missing_or_changed_event_is_found(log, subject, change, problem):
    events = [event for event in log if event.job_id == SAGA]
    assert not list(check_undos(events))
    at = [getattr(event, "name", type(event).__name__) for event in events].index(subject)
    events[at : at + 1] = [replace(events[at], **change)] if change else []
    assert problem in " ".join(check_undos(events))


def test_the_audit_compares_a_saga_with_its_children_and_the_journal(log, tmp_path_factory):
    def problems(events, *lines):
        folder = tmp_path_factory.mktemp("audit")
        audit = Audit(1, 0, handlers := Journal(folder / "handlers"), Journal(folder / "observers"))
        for line in lines:
            handlers.write(job_id=SAGA, attempt=1, **line)
        audit.sent([SAGA])
        audit.take(events)
        audit.finish()
        return " ".join(problem for problem in audit.problems if problem.startswith(SAGA))

    first, second, *_ = (event.sequence for event in log if event.TYPE == "leased")
    assert not problems(log, {"lease": first, "step": "x"})
    assert "ran its handler again" in problems(log, {"lease": second, "step": "x"})
    assert "Cancelled without ['undo:b', 'undo:a']" in problems([*log[:4], log[-1]])
    assert "kids/a did not return" in problems([event for event in log if event.TYPE != "succeeded"])
    assert "keeps ['car']" in problems(log, {"saga": SAGA, "item": "car", "is_undo": False})


@pytest.mark.parametrize(
    ("entries", "fields", "is_balanced"),
    [
        ("+flight +flight -hotel -flight -flight", {}, True),
        ("+flight +hotel -hotel", {}, False),
        ("-car +car", {}, False),
        ("-car +car", {"lost": {(SAGA, 1)}}, True),
        ("+car", {"lost": {(SAGA, 1)}}, False),
        ("+flight +hotel +car +dinner -dinner", {"is_past_return": True}, True),
        ("+flight +hotel +car -car", {"is_past_return": True}, False),
        ("+flight +hotel +car +dinner", {"state": JobState.SUCCEEDED}, True),
        ("+flight +hotel -car +car +dinner", {"state": JobState.SUCCEEDED}, False),
        ("", {"state": JobState.DEAD_LETTERED}, False),
    ],
)
def test_the_books_of_a_saga_must_balance(entries, fields, is_balanced):
    lines = [{"job_id": SAGA, "attempt": 1, "item": e[1:], "is_undo": e[0] == "-"} for e in entries.split()]
    assert any(Account(lines, **{"state": JobState.CANCELLED} | fields).check()) is not is_balanced
