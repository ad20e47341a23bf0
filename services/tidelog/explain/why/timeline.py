"""The answer to "why was it late?": where the time of a job went."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Literal, TypeAlias

from tidelog.util.formatting import at, duration, optional, plural
from tidelog.util.shell import plain
from tidelog_events.identity import JobId
from tidelog_events.instants import Instant
from tidelog_events.jsontext import Json
from tidelog_events.steps import FAILURE_NAME

MAX_RECORDS: Final = 200_000
"""The most records of the log that are read for one timeline."""
MAX_SECONDS: Final = 10.0
"""How long the log is read at most."""

Gap: TypeAlias = Literal["retention", "bound", "purged_jobs"]


class TimeKind(StrEnum):
    """What a job did or waited for. If several apply, the first one counts. New kinds may be added."""

    RUNNING = "running"
    ENDED = "ended"
    """It had ended, and was requeued or revived later."""
    LATE_ENQUEUE = "late_enqueue"
    """From its due time to the arrival of its enqueue, for example of a schedule while no engine ran."""
    DELAYED = "delayed"
    BACKOFF = "backoff"
    """After a failure, an expired lease or a return."""
    SNOOZED = "snoozed"
    SLEEPING = "sleeping"
    """`subject` is the name of the sleep."""
    PARENTS = "parents"
    """`jobs` are its parents."""
    SIGNAL = "signal"
    """`subject` is the key or name of the signal."""
    CALL = "call"
    """`subject` is the name of the call, unless there were several at once."""
    MEMBERS = "members"
    ORDER_KEY = "order_key"
    """`subject` is the key. `jobs` has the job that came directly before it."""
    UNIQUE_KEY = "unique_key"
    """`subject` is the key. `jobs` has the older job that had to end first."""
    JOB_PAUSED = "job_paused"
    """`subject` is who paused it."""
    QUEUE_PAUSED = "queue_paused"
    """`subject` is who paused it."""
    KEY_PAUSED = "key_paused"
    """`subject` is who paused its concurrency key."""
    ENGINE_BEHIND = "engine_behind"
    """Its enqueue, or the claims and reports of its queue, waited in the log for a busy or absent engine."""
    KEY_LIMIT = "key_limit"
    """`subject` is its concurrency key. `jobs` held the limit."""
    LIMIT = "limit"
    """`subject` is the concurrency limit. `jobs` held it."""
    KEY_RATE = "key_rate"
    """`subject` is its concurrency key."""
    RATE = "rate"
    BEHIND_JOBS = "behind_jobs"
    """It could have started, but the workers ran other `jobs` of the queue, perhaps before a shutdown."""
    NO_WORKER = "no_worker"
    """It could have started, and no job of the queue ran. Or no engine ran."""
    UNKNOWN = "unknown"
    """The `gap` of the timeline says why."""


_PHRASES: Final = {
    TimeKind.RUNNING: "running {attempts}",
    TimeKind.ENDED: "until it was requeued or revived",
    TimeKind.LATE_ENQUEUE: "between its due time and its enqueue",
    TimeKind.DELAYED: "until it was due",
    TimeKind.BACKOFF: "in {backoffs}",
    TimeKind.SNOOZED: "in {snoozes}",
    TimeKind.SLEEPING: "sleeping in {subject!r}",
    TimeKind.PARENTS: "waiting for its parents",
    TimeKind.SIGNAL: "waiting for the signal {subject!r}",
    TimeKind.CALL: "waiting for {calls}",
    TimeKind.MEMBERS: "waiting for the members of its batch",
    TimeKind.ORDER_KEY: "behind earlier jobs with the order key {subject!r}",
    TimeKind.UNIQUE_KEY: "behind an older job with the unique key {subject!r}",
    TimeKind.JOB_PAUSED: "the job was paused{by}",
    TimeKind.QUEUE_PAUSED: "the queue was paused{by}",
    TimeKind.KEY_PAUSED: "its concurrency key was paused{by}",
    TimeKind.ENGINE_BEHIND: "while the engine was behind or away",
    TimeKind.KEY_LIMIT: "behind the limit of its key {subject!r}",
    TimeKind.LIMIT: "behind the queue's limit of {subject}",
    TimeKind.KEY_RATE: "behind the rate limit of its key {subject!r}",
    TimeKind.RATE: "behind the queue's rate limit",
    TimeKind.BEHIND_JOBS: "while the workers were busy or stopping",
    TimeKind.NO_WORKER: "without a free worker",
    TimeKind.UNKNOWN: "unknown",
}
_BEFORE_JOBS: Final = {
    TimeKind.KEY_LIMIT: "held by ",
    TimeKind.LIMIT: "held by ",
    TimeKind.ORDER_KEY: "the last was ",
    TimeKind.UNIQUE_KEY: "the last was ",
    TimeKind.BEHIND_JOBS: "they ran ",
}
_GAPS: Final[dict[Gap, str]] = {
    "retention": "The log no longer has the first events of this job.",
    "bound": f"Reading has stopped at its bound of {MAX_RECORDS:,} records or {MAX_SECONDS:.0f} s.",
    "purged_jobs": "Other jobs of that time are purged, so their share of the limits of its key is missing.",
}
_NAMED_JOBS: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class TimePart:
    """All the time that a job spent on one thing, either before its first start or after it.

    Attributes:
        times: how often it began, such as the number of attempts.
        subject: see `TimeKind`.
        jobs: at most 16 related jobs, see `TimeKind`. Jobs that ran meanwhile are sorted by how long they
            ran, longest first.
        job_count: how many such jobs there were in all.
    """

    kind: TimeKind
    microseconds: int
    times: int = 1
    subject: str | None = None
    jobs: tuple[JobId, ...] = ()
    job_count: int = 0

    @property
    def duration(self) -> str:
        """The duration in words, such as `4 min 10 s`."""
        return _duration([self])

    @property
    def phrase(self) -> str:
        """The cause in words, such as `the queue was paused by ann`."""
        subject = plain(self.subject or "")
        template = _PHRASES[self.kind]
        if self.kind is TimeKind.SLEEPING and (pause := FAILURE_NAME.fullmatch(subject)):
            template = f"before try {int(pause['number']) + 1} of {{subject!r}}"
            subject = pause["step"]
        phrase = template.format(
            subject=subject,
            by=subject and f" by {subject}",
            calls=f"the call {subject!r}" if subject else "several calls",
            attempts=plural(self.times, "attempt"),
            backoffs=plural(self.times, "backoff"),
            snoozes=plural(self.times, "snooze"),
        )
        if not self.jobs:
            return phrase
        named = self.jobs[:_NAMED_JOBS]
        more = f" and {self.job_count - len(named):,} more" if self.job_count > len(named) else ""
        return f"{phrase} ({_BEFORE_JOBS.get(self.kind, '')}{', '.join(named)}{more})"

    def to_json(self) -> dict[str, Json]:
        """The attributes, and the phrase."""
        return {
            "kind": self.kind.value,
            "microseconds": self.microseconds,
            "times": self.times,
            "subject": self.subject,
            "jobs": list(self.jobs),
            "job_count": self.job_count,
            "phrase": self.phrase,
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """Where the time of a job went. The parts add up to `end` minus `start`, to the microsecond.

    Attributes:
        start: its enqueue, or its due time if that was earlier. A late enqueue counts from its arrival.
        started_at: when its first attempt began. None if there was none, or that is unknown.
        end: when it ended, or the time of the answer.
        before: the parts before `started_at`, in the order in which they first occurred.
        after: the parts from `started_at` on.
        gap: what is missing. `retention`: the log no longer has the events. `bound`: there are too many to
            read. `purged_jobs`: other jobs were purged, so their concurrency keys are unknown. None if
            nothing is missing.
    """

    job_id: JobId
    start: Instant
    started_at: Instant | None
    end: Instant
    before: tuple[TimePart, ...]
    after: tuple[TimePart, ...]
    gap: Gap | None = None

    @property
    def sentence(self) -> str:
        """The whole answer, for people."""
        return " ".join(
            f"{heading} {', '.join(f'{part.duration} {part.phrase}' for part in parts)}."
            if parts
            else heading
            for heading, parts in self.sections()
        )

    def sections(self) -> Iterator[tuple[str, Sequence[TimePart]]]:
        """The answer as headings, each with the parts that it sums up. There may be none."""
        if delay := [part for part in self.before if part.kind is TimeKind.DELAYED]:
            yield f"It was delayed by {_duration(delay)}.", ()
        late = [part for part in self.before if part.kind is not TimeKind.DELAYED]
        if self.started_at is not None:
            yield f"It started {_duration(late)} late:" if late else "It started on time.", late
        elif late:
            is_cut = late[-1].kind is TimeKind.UNKNOWN
            yield f"It {'took' if is_cut else 'waited without a start for'} {_duration(late)}:", late
        else:
            yield "It has not started, and was not late.", ()
        if self.after:
            yield f"From then on it took {_duration(self.after)}:", self.after
        if self.gap is not None:
            yield _GAPS[self.gap], ()

    def to_json(self) -> dict[str, Json]:
        """The `timeline` that `tidelog why --json` prints."""
        return {
            "job_id": self.job_id,
            "sentence": self.sentence,
            "start": at(self.start),
            "started_at": optional(self.started_at),
            "end": at(self.end),
            "before": [part.to_json() for part in self.before],
            "after": [part.to_json() for part in self.after],
            "gap": self.gap,
        }


def _duration(parts: Sequence[TimePart]) -> str:
    return duration(sum(part.microseconds for part in parts))
