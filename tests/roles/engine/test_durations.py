"""Events that end an attempt say when it started."""

import pytest
from tests.roles.engine.house import House

ENQUEUE = {"type": "enqueue", "wire_name": "greet", "job_id": "mail/a", "command_id": "enqueue"}
CLAIM = {"type": "claim", "queue": "mail", "worker_id": "w", "lease_seconds": 600, "command_id": "claim"}


@pytest.mark.parametrize(
    ("outcome", "event"),
    [
        ({"outcome": "Success"}, "succeeded"),
        ({"outcome": "Failure", "error": "no"}, "retry_scheduled"),
        ({"outcome": "Failure", "error": "no", "next_due": None}, "dead_lettered"),
        ({"outcome": "Cancelled"}, "cancelled"),
        ({"outcome": "Unroutable", "reason": "no handler"}, "quarantined"),
        ({"outcome": "Returned"}, "returned"),
        (None, "lease_expired"),
    ],
)
async def test_also_after_a_heartbeat_and_a_takeover(house: House, outcome: dict | None, event: str) -> None:
    async with house.running():
        await house.ask(ENQUEUE)
        house.clock.advance(1)
        (grant,) = (await house.ask(CLAIM))["jobs"]
        row = {name: grant[name] for name in ("job_id", "attempt", "lease")}
        house.clock.advance(2)
        await house.ask(
            {
                "type": "heartbeat",
                "worker_id": "w",
                "leases": [row],
                "lease_seconds": 600,
                "command_id": "beat",
            }
        )
    house.clock.advance(3 if outcome else 1_000)
    async with house.running():
        if outcome:
            await house.ask(
                {"type": "report", "worker_id": "w", "outcomes": [row | outcome], "command_id": "end"}
            )
        await house.until_step(f"{event} mail/a")
        await house.ask({"type": "cancel", "job_id": "mail/a", "actor": "ann", "command_id": "cancel"})
    events = await house.transitions()
    started = [(one["type"], one["started_at"]) for one in events if "started_at" in one]
    assert started == [(event, events[1]["at"])]
