"""The result of a check. No text in it comes from the values of a job."""

from __future__ import annotations

from dataclasses import dataclass, field

from tidelog.util.formatting import first_few, plural


@dataclass(slots=True)
class DeployFinding:
    """The jobs of a type that the application could not run, for one cause.

    Attributes:
        outcome: `quarantined`, `dead-lettered`, or `failed` if each attempt would fail.
        waiting: how many of them have not ended.
        schedules: the schedules that enqueue such jobs.
        last_enqueued: the time of the newest such job in the sample of the log. Null if it has none.
        message: all of this as a sentence.
    """

    wire_name: str
    outcome: str
    cause: str
    queues: list[str] = field(default_factory=list)
    waiting: int = 0
    schedules: list[str] = field(default_factory=list)
    last_enqueued: str | None = None
    message: str = ""

    def sentence(self) -> str:
        """`412 waiting jobs of send-invoice (billing) would be quarantined: …`"""
        subjects = [plural(self.waiting, "waiting job")] if self.waiting else []
        if self.schedules:
            subjects.append(f"scheduled jobs ({first_few(self.schedules)})")
        if self.last_enqueued:
            subjects.append(f"new jobs like the one of {self.last_enqueued[:10]}")
        verb = "fail" if self.outcome == "failed" else f"be {self.outcome}"
        place = f"{self.wire_name} in {first_few(self.queues)}"
        return f"{place}: {' and '.join(subjects)} would {verb}: {self.cause}."


@dataclass(frozen=True, slots=True)
class DeployCheck:
    """Whether an application can decode the jobs that it will get.

    Attributes:
        is_safe: whether there is no finding.
        is_complete: false if reading stopped at a limit.
        waiting, steps, schedules, sampled: how many jobs that have not ended, steps of theirs, schedules and
            other jobs from the log were checked.
        not_checked: sentences about what the check cannot tell.
    """

    is_safe: bool
    is_complete: bool
    summary: str
    findings: list[DeployFinding]
    not_checked: list[str]
    waiting: int
    steps: int
    schedules: int
    sampled: int
