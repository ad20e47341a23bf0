"""The audit accepts a correct run, and finds every kind of manipulation. The soak test finds what grows."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import orjson
import pytest
from msgspec import structs
from tests.core.playing import (
    Script,
    claim,
    dead,
    enqueue,
    failure,
    heartbeat,
    lease,
    put_schedule,
    remove_schedule,
    report,
    success,
    time_of,
)
from tests.torture.audit import Audit
from tests.torture.jobs import OBSERVED_STATES, Kind
from tests.torture.journal import Ending, Journal, Run
from tests.torture.piping import differences
from tests.torture.soak import COSTS, Sample, trends
from tests.torture.tables import Tables, expected_row

from tidelog_events.codec import decode_transition
from tidelog_events.identity import JobId, Partition, QueueName
from tidelog_events.identity import Sequence as Number
from tidelog_events.instants import Instant, from_seconds
from tidelog_events.transitions import (
    DeadLettered,
    Enqueued,
    JobEvent,
    JobTransition,
    Leased,
    LeaseExpired,
    Purged,
    Returned,
    ScheduleRemoved,
    ScheduleTicked,
    Succeeded,
    Transition,
)
from tidelog_events.wire import WireObject, to_wire

DAY = from_seconds(24 * 3_600)
WORKER = "host-7-abc"
ASYNC, FLAKY, LOST, FAILING, CHILD, ORPHAN = (
    JobId(f"q/{key}")
    for key in (
        f"{Kind.ASYNC}.1",
        f"{Kind.FLAKY}.1",
        f"{Kind.ASYNC}.2",
        f"{Kind.FAILING}.1",
        f"{Kind.AFTER_FAILURE}.1",
        f"{Kind.ORPHANED}.1",
    )
)
TICK = JobId(f"q/{Kind.ASYNC}.tick@20260101T000001Z")
RUNS = (
    Run(ASYNC, 1, 7, Ending.RETURNED),
    Run(FLAKY, 1, 7, Ending.RAISED),
    Run(LOST, 1, 7, None),
    Run(FAILING, 1, 7, Ending.RAISED),
    Run(FLAKY, 2, 7, Ending.RETURNED),
    Run(LOST, 2, 7, Ending.RETURNED),
    Run(CHILD, 1, 7, Ending.RETURNED),
    Run(TICK, 1, 7, Ending.RETURNED),
)


@dataclass(frozen=True)
class Evidence:
    """Everything that a run leaves behind."""

    events: Sequence[Transition]
    sent: frozenset[JobId]
    runs: Sequence[Run]
    delivered: Sequence[int]
    tables: Tables

    @classmethod
    def of(cls, events: Sequence[Transition]) -> Evidence:
        """What clients, workers, observers and the projector leave if these are the events."""
        events = [structs.replace(event, sequence=Number(number)) for number, event in enumerate(events)]
        jobs: dict[JobId, list[JobEvent]] = {}
        for event in events:
            if isinstance(event, JobEvent):
                jobs.setdefault(event.job_id, []).append(event)
        depths = Counter((str(of_job[0].queue), of_job[-1].state.value) for of_job in jobs.values())
        observed = [e for e in events if isinstance(e, JobTransition) and e.state in OBSERVED_STATES]
        return cls(
            events,
            frozenset(jobs) - {TICK},
            RUNS,
            [event.sequence for event in observed],
            Tables({job_id: expected_row(of_job) for job_id, of_job in jobs.items()}, depths),
        )


def correct_run() -> list[Transition]:
    """Successes, a failure, a renewed and an expired lease, a dead letter, dependents and a schedule."""
    script = Script()
    retry: WireObject = {"max_attempts": 10, "delays": [1]}
    jobs = [enqueue(job_id, retry=retry) for job_id in (ASYNC, FLAKY, LOST, FAILING)]
    jobs += [enqueue(CHILD, parents=[FAILING], mode="OnAnyTerminal"), enqueue(ORPHAN, parents=[FAILING])]
    outcomes = [success(ASYNC, output=1, add_tags=["one"]), failure(FLAKY), dead(FAILING)]
    schedule = f"q/{Kind.ASYNC}.tick"
    output = [
        script.do(0.5, put_schedule(schedule, "* * * * * *", no_overlap=True)),
        script.do(1, claim("q", WORKER)),
        script.do(1, report(WORKER, success(TICK, output=1))),
        script.do(1.5, remove_schedule(schedule)),
        script.do_all(2, jobs),
        script.do(3, claim("q", WORKER, max_jobs=4, lease_seconds=5)),
        script.do(4, heartbeat(WORKER, lease(ASYNC), lease_seconds=9)),
        script.do(5, report(WORKER, *outcomes)),
        script.do(12, claim("q", WORKER, max_jobs=4)),
        script.do(13, report(WORKER, success(FLAKY, 2, output=2), success(LOST, 2, output=2))),
        script.do(14, report(WORKER, success(CHILD, output=1))),
    ]
    return [_decode(event) for printed in output for event in printed.transitions]


def _decode(event: WireObject) -> Transition:
    decoded = decode_transition(orjson.dumps(event))
    assert decoded is not None
    return decoded


def problems(folder: Path, evidence: Evidence) -> str:
    """What the audit finds, as one text."""
    handlers, observers = Journal(folder / "handlers"), Journal(folder / "observers")
    audit = Audit(1, DAY, handlers, observers)
    audit.sent(evidence.sent)
    audit.acknowledged(evidence.sent)
    for run in evidence.runs:
        line = {"job_id": run.job_id, "attempt": run.attempt, "pid": run.pid}
        handlers.write(**line)
        if run.ending is not None:
            handlers.write(**line, ending=run.ending)
    for sequence in evidence.delivered:
        observers.write(partition=0, sequence=sequence)
    audit.take(evidence.events)
    audit.finish(evidence.tables)
    return "\n".join(audit.problems)


def test_a_correct_run_passes(tmp_path: Path) -> None:
    evidence = Evidence.of(correct_run())
    again = [*evidence.delivered, *evidence.delivered[:2]]
    assert not problems(tmp_path, replace(evidence, delivered=again)), "events may be delivered again"


Events: TypeAlias = list[Transition]


def find(events: Sequence[Transition], kind: type[Transition], job_id: JobId | None = None) -> int:
    """The index of the last event of a type."""
    return max(
        index
        for index, event in enumerate(events)
        if isinstance(event, kind) and (job_id is None or getattr(event, "job_id", None) == job_id)
    )


def change(kind: type[Transition], job_id: JobId | None = None, **fields: object) -> Callable[[Events], None]:
    """Change fields, as JSON, in the last event of a type."""

    def manipulate(events: Events) -> None:
        index = find(events, kind, job_id)
        events[index] = _decode({**to_wire(events[index]), **fields})

    return manipulate


def repeat(kind: type[Transition], job_id: JobId, **fields: object) -> Callable[[Events], None]:
    """Insert a copy of an event after it, with other fields."""

    def manipulate(events: Events) -> None:
        index = find(events, kind, job_id)
        events.insert(index + 1, _decode({**to_wire(events[index]), **fields}))

    return manipulate


def fail_after_child(events: Events) -> None:
    events.append(events.pop(find(events, DeadLettered, FAILING)))


@pytest.mark.parametrize(
    ("manipulate", "problem"),
    [
        (lambda events: events.pop(), f"{CHILD} ended as Leased, not as Succeeded"),
        (repeat(Succeeded, ASYNC), "the ordinal is 2, not 3"),
        (repeat(Succeeded, ASYNC, ordinal=3), "a job cannot go from Succeeded to Succeeded"),
        (repeat(Succeeded, ASYNC, ordinal=3), "the lease had ended before"),
        (repeat(Leased, ASYNC, ordinal=2, attempt=2), "a second lease was granted"),
        (change(Leased, LOST, attempt=3), "the attempt is 3, not 2"),
        (change(Succeeded, CHILD, at=time_of(3_600)), "the lease had expired"),
        (change(Succeeded, CHILD, worker_id="host-8-abc"), f"host-8-abc used a lease of {WORKER}"),
        (change(LeaseExpired, LOST, at=time_of(5)), "the lease expired too early"),
        (change(Succeeded, CHILD, at=time_of(0)), "the time goes back at event"),
        (fail_after_child, f"{CHILD} was leased before {FAILING} had ended"),
        (change(Enqueued, LOST, member_of=ASYNC), f"{ASYNC} was leased before {LOST} had ended"),
        (change(ScheduleTicked, minted=[]), "0 ticks instead of 1"),
        (change(ScheduleTicked, minted=[TICK, TICK]), "a tick is repeated"),
        (change(ScheduleTicked, skipped_count=1), "2 ticks instead of 1"),
        (change(ScheduleTicked, minted=[TICK.replace("01Z", "09Z")]), "a tick was not due"),
        (
            change(ScheduleTicked, minted=[TICK.replace("01Z", "09Z")]),
            "09Z was acknowledged, but is not in the log",
        ),
    ],
)
def test_manipulated_events_are_found(
    tmp_path: Path, manipulate: Callable[[Events], Any], problem: str
) -> None:
    events = correct_run()
    manipulate(events)
    assert problem in problems(tmp_path, Evidence.of(events))


@pytest.mark.parametrize(
    ("runs", "problem"),
    [
        ([*RUNS, Run(ASYNC, 2, 7, None)], f"{ASYNC}: a handler ran attempt 2 without a lease"),
        ([*RUNS, RUNS[0]], f"{ASYNC}: 2 handlers ran attempt 1"),
        ([replace(RUNS[0], pid=8), *RUNS[1:]], f"{ASYNC}: process 8 ran a lease of {WORKER}"),
        (RUNS[1:], f"{ASYNC}: attempt 1 succeeded, but no handler returned"),
        (
            [replace(RUNS[0], ending=Ending.RAISED), *RUNS[1:]],
            f"{ASYNC}: attempt 1 succeeded, but no handler",
        ),
        (
            [*RUNS, replace(RUNS[0], job_id=JobId("q/other"))],
            "q/other was run by a handler, but is not in the log",
        ),
    ],
)
def test_handlers_without_leases_are_found(tmp_path: Path, runs: Sequence[Run], problem: str) -> None:
    assert problem in problems(tmp_path, replace(Evidence.of(correct_run()), runs=runs))


@pytest.mark.parametrize(
    ("starts", "output", "problem"),
    [
        ({2: 1}, 1, None),
        ({2: 2}, 1, "ctx.attempt was 2 in attempt 2, not 1"),
        ({2: 1}, 2, "the output of attempt 2 is"),
        ({1: 1, 2: 1}, 1, "a handler ran attempt 1, which was released as unstarted"),
    ],
)
def test_an_unstarted_lease_has_no_handler_and_is_not_in_its_attempt(
    tmp_path: Path, starts: dict[int, int], output: int, problem: str | None
) -> None:
    """`starts` has the `ctx.attempt` of each attempt that has run."""
    script = Script()
    extra = claim("q", WORKER, command_id="c", prefetch=1, start_within=0.5)
    printed = [
        script.do_all(0, [enqueue(LOST), enqueue(ASYNC), extra]),
        script.do_all(1, [claim("q", WORKER), report(WORKER, success(ASYNC, 2, output=output))]),
    ]
    events = [_decode(event) for each in printed for event in each.transitions]
    assert events[find(events, Returned, ASYNC)].unstarted
    handlers = Journal(tmp_path / "handlers")
    for event in events:
        if isinstance(event, Leased) and event.job_id == ASYNC and event.attempt in starts:
            line = {"job_id": ASYNC, "attempt": starts[event.attempt], "lease": event.sequence, "pid": 7}
            handlers.write(**line)
            handlers.write(**line, ending=Ending.RETURNED)
    audit = Audit(1, DAY, handlers, Journal(tmp_path / "observers"))
    audit.sent([ASYNC, LOST])
    audit.take(events)
    audit.finish()

    found = [each for each in audit.problems if each.startswith(ASYNC)]
    assert [problem in each for each in found] == ([] if problem is None else [True])
    assert audit.counts["extra jobs"] == 1


def test_missing_and_additional_events_jobs_and_deliveries_are_found(tmp_path: Path) -> None:
    evidence = Evidence.of(correct_run())
    missing = find(evidence.events, ScheduleRemoved)
    events = [event for event in evidence.events if event.sequence != missing]
    sent = evidence.sent - {CHILD} | {JobId("q/vanished")}
    delivered = [0, evidence.delivered[0], *evidence.delivered[2:]]
    found = problems(tmp_path, replace(evidence, events=events, sent=sent, delivered=delivered))
    assert f"event {missing + 1} follows event {missing - 1}" in found
    assert f"{CHILD} is in the log, but was never sent" in found
    assert "q/vanished was acknowledged, but is not in the log" in found
    assert f"event 0:{evidence.delivered[1]} was not delivered" in found
    assert "event 0:0 should not have been delivered" in found


def test_wrong_tables_are_found(tmp_path: Path) -> None:
    evidence = Evidence.of(correct_run())
    rows = {**evidence.tables.rows, ASYNC: {**evidence.tables.rows[ASYNC], "attempt": 2, "tags": []}}
    rows[JobId("q/other")] = rows.pop(FLAKY)
    found = problems(tmp_path, replace(evidence, tables=Tables(rows, {("q", "Succeeded"): 3})))
    assert f"{ASYNC} in Postgres: attempt is 2, but 1 in the log" in found
    assert f"{ASYNC} in Postgres: tags is [], but [['one', None]] in the log" in found
    assert f"{FLAKY} is in the log, but not in Postgres" in found
    assert "q/other is in Postgres, but not in the log" in found
    assert "queue_depths is" in found


@pytest.mark.parametrize(("retained", "is_early"), [(DAY, False), (DAY // 2, True)])
def test_a_purged_job_is_checked_once(tmp_path: Path, retained: int, is_early: bool) -> None:
    evidence = Evidence.of(correct_run())
    last = evidence.events[-1]
    purged = Purged(
        at=Instant(last.at + retained),
        partition=Partition(0),
        sequence=Number(last.sequence + 1),
        job_id=ASYNC,
        queue=QueueName("q"),
    )
    found = problems(tmp_path, replace(evidence, events=[*evidence.events, purged]))
    assert (f"{ASYNC} was purged too early" in found) == is_early
    assert f"{ASYNC} is in Postgres, but not in the log" in found


@pytest.mark.parametrize(
    ("levels", "grows"),
    [
        ([100 + n for n in range(60)], True),
        ([100 + n % 5 for n in range(60)], False),
        ([100] * 30 + [160] * 30, False),
        ([100 + n for n in range(20)], False),
    ],
    ids=["leak", "noise", "takeover", "short-lived"],
)
def test_only_a_steady_rise_is_growth(levels: Sequence[float], grows: bool) -> None:
    by_process = {1: [50.0] * 60, 2: levels}
    samples = [
        Sample(10.0 * n, "engine-0", pid, "memory, MB", level)
        for pid, values in by_process.items()
        for n, level in enumerate(values)
    ]
    [trend] = trends(samples, warm_up=60)
    assert trend.grows == grows


@pytest.mark.parametrize("figure", COSTS)
@pytest.mark.parametrize(("high", "grows"), [(2, False), (8, True)], ids=["fault", "bad plan"])
def test_a_cost_that_rises_for_a_while_is_growth(figure, high, grows):
    levels = [3] * 30 + [39] * high + [3] * 30
    [trend] = trends(
        [Sample(10.0 * n, "all", 0, figure, level) for n, level in enumerate(levels)], warm_up=60
    )
    assert trend.grows == grows


@pytest.mark.parametrize("offsets", [[0], [0, 1, 1], [1, 0]], ids=["lost", "twice", "overtaken"])
def test_outputs_that_differ_from_the_inputs(offsets: list[int]) -> None:
    inputs = [(b"key", (0, 0)), (b"key", (0, 1))]
    assert not list(differences(inputs, inputs))
    assert len(list(differences(inputs, [(b"key", (0, offset)) for offset in offsets]))) == 1
