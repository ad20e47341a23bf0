"""Leases: the fence, renewals and expiry (docs/how-to/workers.md)."""

from tests.core.playing import (
    Script,
    claim,
    dead,
    enqueue,
    heartbeat,
    lease,
    report,
    requeue,
    returned,
    success,
    time_of,
)


def leased(lease_seconds: float = 10, **fields: object) -> Script:
    """A script in which the worker w holds q/a since 0."""
    script = Script()
    script.do(0, enqueue("q/a", **fields))
    script.do(0, claim("q", "w", lease_seconds=lease_seconds))
    return script


def test_the_lease_distinguishes_grants_with_the_same_attempt() -> None:
    script = leased()
    script.do(1, report("w", dead("q/a")))
    script.do(2, requeue("q/a"))
    (grant,) = script.do(3, claim("q", "w")).reply["jobs"]
    assert (grant["attempt"], grant["lease"]) == (1, 4)
    assert script.do(4, report("w", success("q/a", lease=1))).reply["results"] == ["StaleLease"]
    assert script.do(4, heartbeat("w", lease("q/a", lease=1))).reply["leases"][0]["renewed"] is False
    assert script.do(4, report("w", success("q/a", lease=4))).reply["results"] == ["Applied"]


def test_a_heartbeat_may_shorten_the_lease() -> None:
    script = leased(lease_seconds=100)
    script.do(1, heartbeat("w", lease("q/a"), lease_seconds=2))
    assert script.wait(3).steps == ["lease_expired q/a"]
    assert script.wait(200).lines == []


def test_the_last_expiry_dead_letters_the_job_and_cancels_its_dependents() -> None:
    script = leased(retry={"max_attempts": 1})
    script.do(0, enqueue("q/c", parents=["q/a"]))
    script.do(1, report("w", returned("q/a")))
    script.do(2, claim("q", "w", lease_seconds=10))
    expired, cancelled = script.wait(12).transitions
    assert expired["terminal_cause"] == "Lease expired on attempt 2 (attempt ceiling reached)."
    assert cancelled["terminal_cause"] == "parent-failure:DeadLettered"


def test_after_an_outage_the_delay_starts_at_the_decision() -> None:
    event = leased(retry={"delays": [5]}).away(5, 100).event
    assert (event["at"], event["due_time"]) == (time_of(100), time_of(105))


def test_the_longest_lease_ends_with_the_calendar() -> None:
    script = Script()
    script.do("9999-12-31T23:59:00Z", enqueue("q/a"))
    printed = script.do("9999-12-31T23:59:00Z", claim("q", "w", lease_seconds=1_000_000_000))
    assert printed.event["lease_expiry"] == "9999-12-31T23:59:59.999999Z"
