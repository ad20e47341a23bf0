"""What engines report about their queues."""

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families
from tests.at_work import at_work
from tests.core.playing import claim, enqueue, limit, pause, put_schedule, report, success
from tests.log.conformance.cluster import MemoryCluster
from tests.providers.waiting import until
from tests.roles.engine.faults import Fault, FaultyLog, once
from tests.roles.engine.house import House

from tidelog.log.port import Log
from tidelog.metrics.definitions import COMMANDS_BEHIND, ENGINE_BEHIND
from tidelog.metrics.serving import counting_unread, latest, reading
from tidelog.roles.engine.metrics import EngineMetrics
from tidelog_events.limits import estimate_tokens
from tidelog_events.spellings import rate_fields
from tidelog_events.wire import WireObject
from tidelog_projections.tables.statistics import OTHER

KEYS = "paused", "limited", "rated"


def samples(prefix: str = "tidelog_") -> Iterator[tuple[str, dict[str, str], float]]:
    """The samples that Prometheus would read of Tidelog. Parsing is slow, so it leaves out other names."""
    lines = [line for line in latest().decode().split("\n") if line.startswith(prefix)]
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            yield sample.name, sample.labels, sample.value


def value(name: str, **labels: str) -> float | None:
    """The value of a metric. None if there is none with these labels."""
    name = f"tidelog_{name}"
    found = [number for each, given, number in samples(name) if (each, given) == (name, labels)]
    return found[0] if found else None


@pytest.fixture
async def house() -> House:
    return await House.build(MemoryCluster())


@asynccontextmanager
async def measured(house: House, log: Log | None = None) -> AsyncIterator[None]:
    """Run an engine that serves its metrics."""
    engine = await house.engine(log)
    engine.metrics = EngineMetrics(engine)
    with reading(engine.metrics.read):
        async with at_work(engine):
            await until(lambda: len(engine.serving) == house.partitions)
            yield


async def run(house: House, queue: str, number: int) -> None:
    """Claim a job, and report its success."""
    granted = await house.ask(claim(queue, "w", command_id=f"{queue} {number}"))
    rows: list[WireObject] = [success(job["job_id"], job["attempt"]) for job in granted["jobs"]]
    await house.ask(report("w", *rows, command_id=f"{queue} {number} done"))


async def test_demand_respects_limits_and_pauses(house: House) -> None:
    async with measured(house):
        await house.send(
            *(enqueue(f"mail/{key}", concurrency_key=key[0]) for key in ("a1", "a2", "a3", "b1"))
        )
        await house.ask(enqueue("mail/later", due_time="2030-01-01T00:00:00Z", command_id="0"))
        house.clock.advance(30)
        await house.ask(claim("mail", "w", command_id="1"))
        await until(lambda: value("queue_demand_jobs", queue="mail") == 4)
        assert value("queue_due_jobs", queue="mail") == 3
        assert value("queue_oldest_due_seconds", queue="mail") == 30
        assert value("queue_jobs", queue="mail", state="Scheduled") == 4
        assert value("queue_jobs", queue="mail", state="Leased") == 1
        await house.ask({"type": "set_key_limit", "queue": "mail", "limit": 1, "command_id": "2"})
        await until(lambda: value("queue_demand_jobs", queue="mail") == 2)  # a1 runs, b1 could
        await house.ask(limit("mail", 1, command_id="3"))
        await until(lambda: value("queue_demand_jobs", queue="mail") == 1)
        assert value("queue_limit_jobs", queue="mail") == 1
        assert value("queue_paused", queue="mail") is None
        await house.ask(limit("mail", None, command_id="4"))
        rate = {"type": "set_rate_limit", "queue": "mail", "limit": 1, "window_seconds": 3600}
        await house.ask({"type": "set_key_limit", "queue": "mail", "limit": None, "command_id": "keys"})
        await house.ask({**rate, "burst": 2, "command_id": "rate"})
        await until(lambda: value("queue_demand_jobs", queue="mail") == 3)  # two of three could start
        await house.ask(pause("mail", command_id="5"))
        await until(lambda: value("queue_paused", queue="mail") == 1)
        assert value("queue_demand_jobs", queue="mail") == 1
        assert value("queue_due_jobs", queue="mail") == 3
    assert value("queue_due_jobs", queue="mail") is None  # another engine reports it from now on


async def test_jobs_that_the_controls_of_their_key_hold_are_no_backlog(house: House) -> None:
    async def control(kind: str, key: str, **fields) -> None:
        await house.ask(
            {"type": kind, "queue": "mail", "concurrency_key": key, "command_id": kind + key, **fields}
        )

    def load() -> list[float | None]:
        return [
            value(f"queue_{name}", queue="mail") for name in ("due_jobs", "oldest_due_seconds", "demand_jobs")
        ]

    async with measured(house):
        await control("pause_key", "paused")
        await control("set_key", "limited", limit=1)
        await control("set_key", "rated", rate={"limit": 1, "window_seconds": 86_400, "burst": 1})
        await house.send(*(enqueue(f"mail/{key}{n}", concurrency_key=key) for n in "12" for key in KEYS))
        await house.ask(claim("mail", "w", max_jobs=9, lease_seconds=3_600, command_id="claim"))
        house.clock.advance(600)
        await until(lambda: load() == [0, 0, 2])
        assert not any(key in labels.values() for _, labels, _ in samples() for key in KEYS)
        await house.ask(report("w", success("mail/limited1", 1), command_id="done"))
        await control("resume_key", "paused")
        await until(lambda: load() == [3, 0, 4])  # their wait for a worker has only just begun
        house.clock.advance(400)
        await until(lambda: load() == [3, 400, 4])


async def test_a_count_that_was_held_up_is_not_kept_for_longer(house: House, monkeypatch) -> None:
    slow_clock = SimpleNamespace(**vars(time) | {"monotonic": count(step=1_000).__next__})
    monkeypatch.setattr("tidelog.roles.engine.metrics.time", slow_clock)
    async with measured(house):
        for number in (1, 2):
            await house.ask(enqueue(f"mail/{number}", command_id=str(number)))
            assert value("queue_due_jobs", queue="mail") == number


async def test_jobs_that_wait_for_the_rate_limit_are_no_demand(house: House) -> None:
    async with measured(house):
        await house.send(*(enqueue(f"mail/{number}") for number in range(20)))
        rate = {"type": "set_rate_limit", "queue": "mail", "limit": 1, "window_seconds": 60}
        await house.ask({**rate, "command_id": "rate"})
        await house.ask(claim("mail", "w", command_id="claim"))
        await until(lambda: value("queue_due_jobs", queue="mail") == 19)
        assert value("queue_demand_jobs", queue="mail") == 1


@pytest.mark.parametrize("name", ["rate", "key_rate"])
async def test_a_strict_rate_that_the_workers_leave_unused_demands_more_than_its_burst(
    house: House, name: str
) -> None:
    """An autoscaler ignores a rise of a tenth, so a demand of 7 more jobs would never get past 70 slots."""
    async with measured(house):
        await house.send(*(enqueue(f"mail/{number}", concurrency_key="acme") for number in range(120)))
        rate = {"type": f"set_{name}_limit", "queue": "mail", **rate_fields("100/min")}
        await house.ask({**rate, "command_id": "rate"})
        await until(lambda: value("queue_due_jobs", queue="mail") == 120)
        assert value("queue_demand_jobs", queue="mail") == 100
        await house.ask(claim("mail", "w", max_jobs=10, command_id="claim"))
        await until(lambda: value("queue_due_jobs", queue="mail") == 113)
        assert value("queue_demand_jobs", queue="mail") == 7


async def test_waiting_times_are_right_within_a_bucket_up_to_hours(house: House) -> None:
    async with measured(house):
        for number, seconds in enumerate([0.003] * 9 + [3 * 3_600]):
            await house.ask(enqueue(f"mail/{number}", command_id=f"e{number}"))
            house.clock.advance(seconds)
            await run(house, "mail", number)
        await until(lambda: value("transitions_total", queue="mail", type="succeeded") == 10)
        buckets = {
            float(labels["le"]): count
            for name, labels, count in samples()
            if name == "tidelog_job_wait_seconds_bucket"
        }
        assert value("job_wait_seconds_sum", queue="mail") == pytest.approx(9 * 0.003 + 3 * 3_600)
    assert min(limit for limit, count in buckets.items() if count >= 5) == 0.005
    assert min(limit for limit, count in buckets.items() if count >= 9.9) == 21_600
    assert buckets[7_200] == 9


async def test_what_was_not_committed_does_not_count(house: House) -> None:
    log = FaultyLog(await house.cluster.connect(), once(Fault.LOST, house.topics.transitions))
    async with measured(house, log):
        await house.ask(enqueue("mail/1", command_id="1"))
        await until(lambda: value("transitions_total", queue="mail", type="enqueued") == 1)
        assert value("engine_failures_total", reason="unknown") == 1
        await house.append(house.record_of({"type": "no command", "reply_to": None, "queue": "mail"}))
        await until(lambda: value("rejects_total") == 1)


async def test_a_repeated_report_is_not_counted_as_stale(house: House) -> None:
    async with measured(house):
        for key, seconds in (("early", 0), ("late", 3_600)):
            await house.ask(enqueue(f"mail/{key}", command_id=f"enqueue {key}"))
            await house.ask(claim("mail", "w", command_id=f"claim {key}"))
            house.clock.advance(seconds)
            if seconds:
                await house.until_step(f"lease_expired mail/{key}")
            await house.send(*[report("w", success(f"mail/{key}", 1), command_id=key)] * 3)
        await house.ask(enqueue("mail/last", command_id="last"))
        await until(lambda: value("transitions_total", queue="mail", type="enqueued") == 3)
        assert value("reports_stale_total") == 1


async def test_thousands_of_queues_do_not_make_thousands_of_time_series(house: House) -> None:
    async with measured(house):
        for first in range(0, 5_000, 500):
            await house.send(*(enqueue(f"customer-{number}/job") for number in range(first, first + 500)))
        for number in range(60):
            await run(house, f"customer-{number}", 0)
        await until(lambda: value("queue_due_jobs", queue=OTHER) == 4_900)
        found = list(samples())
    assert len(found) <= 2_000
    enqueued = [count for name, labels, count in found if labels.get("type") == "enqueued"]
    assert (len(enqueued), sum(enqueued)) == (101, 5_000)
    assert not any("/" in label for _, labels, _ in found for label in labels.values())


async def test_an_idle_queue_gives_its_place_to_others(house: House) -> None:
    async with measured(house):
        await house.send(*(enqueue(f"customer-{number}/job") for number in range(100)))
        await house.ask(enqueue("late/job", command_id="1"))
        await until(lambda: value("queue_due_jobs", queue=OTHER) == 1)
        for number in range(10):
            await run(house, f"customer-{number}", 0)
        house.clock.advance(3_700)
        # Those without jobs leave. The others stay, although nothing happens there.
        await until(lambda: value("queue_due_jobs", queue="late") == 1)
        assert value("queue_due_jobs", queue="customer-0") is None
        assert value("transitions_total", queue="customer-0", type="enqueued") is None
        assert value("transitions_total", queue="customer-10", type="enqueued") == 1


async def test_a_backlog_is_measured_in_the_log(house: House) -> None:
    async with house.running() as engine:
        await house.ask(enqueue("mail/1", command_id="1"))
        for next_offsets, behind in (
            (lambda: engine.next_offsets, 0),
            (lambda: dict.fromkeys(engine.next_offsets, 0), 1),
        ):
            async with counting_unread(COMMANDS_BEHIND, house.log, house.topics, next_offsets):
                await until(lambda: value("engine_commands_behind") is not None)
                assert value("engine_commands_behind") == behind


async def test_the_age_of_a_backlog_is_that_of_its_oldest_record(house: House, monkeypatch) -> None:
    def age() -> float:
        return value("engine_behind_seconds") or 0

    monkeypatch.setattr("tidelog.metrics.serving._COUNT_SECONDS", 0.01)
    async with house.running() as engine:
        await house.ask(enqueue("mail/1", command_id="1"))
        behind_second = engine.next_offsets
        offsets = dict.fromkeys(behind_second, 0)
        async with counting_unread(COMMANDS_BEHIND, house.log, house.topics, offsets.copy, ENGINE_BEHIND):
            await until(lambda: age() > 0.5)
            await house.ask(enqueue("mail/2", command_id="2"))
            await until(lambda: value("engine_commands_behind") == 2)
            assert age() > 0.5
            offsets.update(behind_second)
            await until(lambda: 0 < age() < 0.5)
            offsets.update(engine.next_offsets)
            await until(lambda: value("engine_behind_seconds") == 0)


async def test_ticks_and_dropped_jobs_are_counted(house: House) -> None:
    async with measured(house):
        await house.send(enqueue("q/late", expires_in=30))
        await house.ask(put_schedule("q/s", "* * * * *", no_overlap=True, command_id="put"))
        house.clock.advance(65)
        await until(lambda: value("schedule_ticks_total", outcome="created") == 1)
        assert (value("schedule_delay_seconds_count"), value("schedule_delay_seconds_sum")) == (1, 5)
        assert value("jobs_dropped_total", queue="q") == 1
        for skipped in (1, 2):
            house.clock.advance(60)
            await until(lambda: value("schedule_ticks_total", outcome="skipped") == skipped)  # noqa: B023
        assert (value("schedule_ticks_total", outcome="created"), value("schedules_broken")) == (1, 0)


async def test_each_key_is_demand_up_to_its_rate(house: House) -> None:
    async with measured(house):
        await house.send(*(enqueue(f"q/{key}", concurrency_key=key[0]) for key in ("a1", "a2", "a3", "b1")))
        rate = {"type": "set_key_rate_limit", "queue": "q", "limit": 2, "window_seconds": 3600}
        await house.ask({**rate, "command_id": "rate"})
        await run(house, "q", 1)
        await until(lambda: value("queue_jobs", queue="q", state="Scheduled") == 3)
        assert value("queue_demand_jobs", queue="q") == 2  # a2 and b1


@pytest.mark.parametrize(
    ("rate", "starts"),
    [
        ((10, 30, 50), 20),
        ((10, 1, 50), 50),
        ((1, 3_600, 5), 1),
        ((100, 60, 7), 100),
        ((10, 1, 7), 10),
        ((None, None, None), None),
    ],
)
def test_without_an_engine_a_rate_is_estimated_by_its_starts_in_a_minute(rate, starts) -> None:
    assert estimate_tokens(*rate) == starts
