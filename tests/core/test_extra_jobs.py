"""What the cases cannot show about extra jobs: held decisions, and takeovers (docs/how-to/workers.md)."""

import pytest
from tests.core.playing import claim, enqueue, limit, pause, report, resume, success
from tests.core.stored import StoredPartition, events_without_roster

from tidelog.core.decide import decide, fire_timers
from tidelog.core.decision import Decision
from tidelog_events.instants import Instant, from_seconds
from tidelog_events.parsing import parse_command
from tidelog_events.wire import WireObject

RESTRICTIONS = [
    pause("q"),
    limit("q", 1),
    {"type": "set_key_limit", "queue": "q", "limit": 1},
    {"type": "set_rate_limit", "queue": "q", "limit": 1, "window_seconds": 1},
    {"type": "set_key_rate_limit", "queue": "q", "limit": 1, "window_seconds": 1},
]


def at(seconds: float) -> Instant:
    return Instant(from_seconds(seconds))


class Backlog(StoredPartition):
    """The worker w has one slot, and holds q/0 to q/2. They must start by 0.5."""

    def __init__(self) -> None:
        super().__init__()
        for number in range(6):
            self.do(0, enqueue(f"q/{number}"))
        self.claim(0, "w")

    def claim(self, seconds: float, worker: str) -> None:
        self.do(seconds, claim("q", worker, command_id="c", prefetch=2, start_within=0.5))

    def do(self, seconds: float, command: WireObject) -> Decision:
        decision = decide(self.state, parse_command(command), at(seconds), (self.state.sequence,))
        self.events += events_without_roster(decision)
        return decision

    def released_by(self, seconds: float) -> list[str]:
        events = events_without_roster(fire_timers(self.state, at(seconds)))
        self.events += events
        return [event.job_id for event in events if getattr(event, "unstarted", False)]


@pytest.mark.parametrize("command", RESTRICTIONS, ids=lambda command: command["type"])
def test_a_pause_or_limit_is_held_until_the_last_claim_can_start_no_job(command: WireObject) -> None:
    backlog = Backlog()
    backlog.claim(0.25, "v")
    assert backlog.do(0.3, command).not_before == at(0.75)


@pytest.mark.parametrize("command", [pause("other"), resume("q"), enqueue("q/new")], ids=str)
def test_other_commands_are_not_held(command: WireObject) -> None:
    assert Backlog().do(0.1, command).not_before is None


def of_key(kind: str, key: str, **fields: object) -> WireObject:
    return {"type": kind, "queue": "q", "concurrency_key": key, **fields}


def backlog_with_keys() -> Backlog:
    """The key `running` has a job with a slot, and the key `extra` has an extra job."""
    backlog = Backlog()
    for key in ("running", "extra"):
        backlog.do(0, enqueue(f"q/{key}", concurrency_key=key, priority=4))
    backlog.claim(0.25, "v")
    return backlog


@pytest.mark.parametrize(
    "command", [of_key("set_key", "extra", limit=1), of_key("pause_key", "extra")], ids=str
)
def test_a_change_of_a_key_is_held_for_its_extra_jobs_and_a_later_repeat_is_not(command: WireObject) -> None:
    backlog = backlog_with_keys()
    assert backlog.do(0.3, command).not_before == at(0.75)
    backlog.claim(0.6, "u")
    assert backlog.do(0.75, command).not_before is None


@pytest.mark.parametrize(
    "command",
    [
        of_key("set_key", "extra", limit=None, rate=None, weight=None),
        of_key("set_key", "running", limit=1),
        of_key("pause_key", "running"),
        of_key("resume_key", "extra"),
        *({**each, "limit": None} for each in RESTRICTIONS if "limit" in each),
        {"type": "set_fairness", "queue": "q", "fair": False},
        {"type": "reset_limits", "queue": "q"},
        {"type": "declare_limits", "queues": {"q": {}}},
    ],
    ids=str,
)
def test_a_command_that_restricts_no_extra_job_is_not_held(command: WireObject) -> None:
    assert backlog_with_keys().do(0.3, command).not_before is None


@pytest.mark.parametrize("command", RESTRICTIONS, ids=lambda command: command["type"])
def test_a_repeated_pause_or_limit_is_not_held_again(command: WireObject) -> None:
    backlog = Backlog()
    backlog.do(0.1, command)
    backlog.claim(0.4, "v")
    assert backlog.do(0.5, command).not_before is None


def test_a_pause_is_held_for_a_job_that_has_just_got_its_slot_but_not_after_its_end() -> None:
    backlog = Backlog()
    backlog.do(0.1, report("w", success("q/0"), success("q/1")))
    assert backlog.do(0.1, pause("q")).not_before == at(0.5)
    backlog.do(0.2, report("w", success("q/2")))
    assert backlog.do(0.2, pause("q")).not_before is None


def test_no_job_is_released_before_the_engine_has_read_the_outcomes_of_its_time() -> None:
    backlog = Backlog()
    backlog.state.read_until = at(0.4)
    assert backlog.released_by(2) == []
    assert backlog.state.next_lease_timer() == at(0.5)
    backlog.do(2, report("w", success("q/0")))
    backlog.state.read_until = at(2)
    assert backlog.released_by(2) == ["q/2"]


@pytest.mark.parametrize("written_by", [0, 3_600], ids=["from events", "from entries"])
def test_a_restored_state_holds_releases_and_counts_as_the_old_one(written_by: float) -> None:
    backlog = Backlog()
    backlog.commit(now=at(written_by))
    backlog.restart()
    assert backlog.do(0.1, limit("q", 9)).not_before == at(0.5)
    assert backlog.released_by(0.499) == []
    assert backlog.state.next_timer() == at(0.5)
    assert backlog.released_by(0.5) == ["q/1", "q/2"]

    backlog.commit(now=at(written_by))
    backlog.restart()
    [grant] = backlog.do(1, claim("q", "v")).outputs[-1].answer.jobs
    assert (grant.job_id, grant.attempt, grant.unstarted) == ("q/1", 2, 1)


def test_a_claim_without_an_id_gets_no_extra_jobs() -> None:
    decision = Backlog().do(0, claim("q", "v", prefetch=2, start_within=0.5))
    assert [event.job_id for event in events_without_roster(decision)] == ["q/3"]


def test_a_job_that_came_with_a_slot_is_never_released_as_an_extra_job() -> None:
    """A repeated claim gets new jobs if its leases have ended, even before their timers have fired."""
    backlog = Backlog()
    backlog.do(0.1, {"type": "expire_worker", "worker_id": "w"})
    [grant] = backlog.do(0.2, claim("q", "w", command_id="c")).outputs[-1].answer.jobs
    assert grant.job_id == "q/1"
    assert backlog.released_by(0.5) == []
