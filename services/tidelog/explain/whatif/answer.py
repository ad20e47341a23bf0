"""The answer to a what-if: the waits as they were, and as they would have been."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from heapq import nlargest
from itertools import chain
from math import ceil
from typing import TYPE_CHECKING, Final

from tidelog.explain.unknown_queue import unknown_queue
from tidelog.explain.whatif.question import BadQuestion, Question
from tidelog.explain.whatif.recording import (
    Progress,
    Recording,
    initial_key_settings,
    initial_settings,
    record,
)
from tidelog.explain.whatif.simulation import QueueSimulation, Run, as_recorded
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import at, plural, seconds
from tidelog_events.identity import Partition, QueueName
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.read import queue_past, queues
from tidelog_projections.read.roster import slots_at

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection
    from tidelog_projections.tables.fold import QueueRow

MAX_ATTEMPTS: Final = 250_000
_MAX_KEYS: Final = 10
_TOLERANCE: Final = 0.1
_NOTICEABLE_SECONDS: Final = 0.1
"""A smaller difference is the time that a claim takes."""
_ASSUMPTIONS: Final = (
    (
        "The simulation assumes that run times and failures do not change with load, and that jobs arrive as "
        "recorded, also those that waited for a parent or a signal."
    ),
    (
        "It leaves out other queues that use the same slots, workers that came or went, the time that a "
        "claim takes, and order keys that a failure stopped."
    ),
)


@dataclass(frozen=True, slots=True)
class Waits:
    """The seconds from the due time of attempts to their start, or to the end of the period."""

    attempts: int
    p50: float
    p95: float
    longest: float

    @classmethod
    def of(cls, micros: Iterable[int]) -> Waits:
        """The percentiles by nearest rank. All are 0 without attempts."""
        waits = sorted(micros)
        ranks = (ceil(len(waits) * percent / 100) - 1 for percent in (50, 95, 100))
        return cls(len(waits), *(waits[rank] / SECOND if waits else 0.0 for rank in ranks))


@dataclass(frozen=True, slots=True)
class Scenario:
    """The period of a queue under some settings.

    Attributes:
        waiting: the attempts that were due and had not started at the end.
        missed_deadlines: the jobs that were cancelled at their deadline.
    """

    slots: int
    waits: Waits
    waiting: int
    missed_deadlines: int


@dataclass(frozen=True, slots=True)
class KeyWaits:
    """The waits of a concurrency key. If `key` is None, they cover all jobs that no other entry does."""

    key: str | None
    recorded: Waits
    unchanged: Waits
    simulated: Waits


@dataclass(frozen=True, slots=True, kw_only=True)
class WhatIf:
    """The waits of a queue as they were, and as they would have been.

    Attributes:
        since, until: the period that was simulated.
        jobs: how many arrived in it.
        unchanged: simulated with the recorded settings. The closer to `recorded`, the better the model fits.
        simulated: with the settings of the question.
        keys: the key of the question, the ten with most attempts, and the rest. Empty if no job has a key.
        notes: what to know before trusting the numbers.
    """

    queue: QueueName
    since: Instant
    until: Instant
    jobs: int
    recorded: Scenario
    unchanged: Scenario
    simulated: Scenario
    keys: list[KeyWaits]
    notes: list[str]


async def find_queue(projection: Projection, queue: QueueName) -> QueueRow:
    """The settings that a queue has now. Raises `UnknownQueue`."""
    found = await projection.read(queues.loads, queue=queue)
    if not found:
        raise unknown_queue(queue)
    return found[0].settings


async def what_if(
    log: Log,
    topics: Topics,
    projection: Projection,
    question: Question,
    *,
    max_attempts: int = MAX_ATTEMPTS,
    progress: Progress = lambda *_: None,
) -> WhatIf:
    """Simulate a question. It blocks the event loop for up to minutes, so servers use `process.ask`.

    Raises:
        UnknownQueue: there is no such queue.
        BadQuestion: the change of a key can have no effect.
        LogError, ProjectionError: the log or Postgres cannot be read.
    """
    recording = await read_recording(log, topics, projection, question, max_attempts, progress)
    return compare(recording, question, progress)


async def read_recording(
    log: Log,
    topics: Topics,
    projection: Projection,
    question: Question,
    max_attempts: int = MAX_ATTEMPTS,
    progress: Progress = lambda *_: None,
) -> Recording:
    """The period of a question, with the settings at its start. Raises as `what_if`."""
    now = await find_queue(projection, question.queue)
    recording = await record(log, topics, question, max_attempts, progress)
    await _add_slots(recording, projection, now.partition)
    if recording.first is not None:
        before = await projection.read(queue_past.settings_before, now, *recording.first)
        keys = {job.key for job in recording.jobs if job.key is not None}
        controls = await projection.read(queue_past.keys_before, now, keys, *recording.first)
        since = recording.since
        recording.settings[:0] = [*initial_settings(since, before), *initial_key_settings(since, controls)]
    return recording


async def _add_slots(recording: Recording, projection: Projection, partition: Partition) -> None:
    """Give a recording the slots that its queue had at its busiest, or else a guess."""

    async def slots(moment: int) -> int:
        return await projection.read(slots_at, partition, recording.queue, Instant(moment)) or 0

    if recording.peak:
        recording.slots = await slots(recording.peak_at)
    if not recording.slots:
        recording.slots = max(await slots(wall_clock()), recording.peak, 1)
        recording.guesses_slots = True


def _check_key_change(recording: Recording, question: Question) -> None:
    """Refuse a change that would show no difference, although the real one might make one."""
    if (change := question.key_change) is None:
        return
    if not any(job.key == change.concurrency_key for job in recording.jobs):
        raise BadQuestion(
            f"No job with the concurrency key {change.concurrency_key!r} arrived in {recording.queue} from "
            f"{at(recording.since)} to {at(recording.until)}. Check the key, or choose another period."
        )


def compare(recording: Recording, question: Question, progress: Progress) -> WhatIf:
    """Simulate a recording with its own settings, and with those of the question."""
    _check_key_change(recording, question)
    total, slots = len(recording.jobs), question.slots or recording.slots
    recorded = as_recorded(recording)
    unchanged = simulated = QueueSimulation(
        recording, recording.slots, (), lambda done: progress("Simulating as it was", done, total)
    ).run()
    if question.changes or slots != recording.slots:
        simulated = QueueSimulation(
            recording, slots, question.changes, lambda done: progress("Simulating the change", done, total)
        ).run()
    before, again = _scenario(recorded, recording.slots), _scenario(unchanged, recording.slots)
    return WhatIf(
        queue=recording.queue,
        since=recording.since,
        until=recording.until,
        jobs=sum(job.is_counted for job in recording.jobs),
        recorded=before,
        unchanged=again,
        simulated=_scenario(simulated, slots),
        keys=list(_by_key(recorded, unchanged, simulated, question)),
        notes=[*_warnings(recording, before.waits.p95, again.waits.p95), *_ASSUMPTIONS],
    )


def _scenario(run: Run, slots: int) -> Scenario:
    return Scenario(
        slots, Waits.of(chain.from_iterable(run.waits.values())), run.waiting, run.missed_deadlines
    )


def _by_key(recorded: Run, unchanged: Run, simulated: Run, question: Question) -> Iterator[KeyWaits]:
    runs = recorded, unchanged, simulated
    busiest = nlargest(_MAX_KEYS, filter(None, recorded.waits), key=lambda key: len(recorded.waits[key]))
    if (change := question.key_change) is not None:
        busiest = list(dict.fromkeys([change.concurrency_key, *busiest]))
    for key in busiest:
        yield KeyWaits(key, *(Waits.of(run.waits.get(key, ())) for run in runs))
    if busiest and recorded.waits.keys() - busiest:
        rest = (
            Waits.of(wait for key, waits in run.waits.items() if key not in busiest for wait in waits)
            for run in runs
        )
        yield KeyWaits(None, *rest)


def _warnings(recording: Recording, recorded: float, unchanged: float) -> Iterator[str]:
    if abs(unchanged - recorded) > max(_TOLERANCE * recorded, _NOTICEABLE_SECONDS):
        yield (
            f"The model does not fit this period: with unchanged settings its p95 is {seconds(unchanged)}, "
            f"but {seconds(recorded)} was recorded. Compare the two simulations with each other."
        )
    if recording.guesses_slots and recording.jobs:
        yield f"The tables do not say how many slots the workers had, so {recording.slots} is a guess."
    if recording.lacks_start:
        yield f"The log has deleted older events, so the period starts at {at(recording.since)}."
    if recording.is_cut:
        yield f"There are too many events to simulate, so the period ends at {at(recording.until)}."
    if earlier := sum(not job.is_counted for job in recording.jobs):
        yield (
            f"{plural(earlier, 'attempt')} of jobs that were requeued, or enqueued before the period, took "
            "slots. Their waits are not counted."
        )
    if unknown := sum(job.attempts[-1].run is None for job in recording.jobs):
        yield f"{plural(unknown, 'attempt')} did not run to the end, and got at least the mean run time."
