"""Balances the books of the torture's sagas: what their handlers did, in the order of the journal.

A saga and its children may be in different partitions. So it is checked when it is forgotten, or at the end.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.torture.encrypted import SUFFIX
from tests.torture.jobs import BOOKINGS, LAST_BOOKING, NO_RETURN, Kind
from tests.torture.journal import Line

from tidelog_events.identity import JobId
from tidelog_events.states import JobState
from tidelog_events.transitions import Enqueued, JobEvent, LeaseExpired, Returned, StepRecorded


@dataclass(slots=True)
class Account:
    """The bookings of one saga.

    Attributes:
        lost: the attempts of the saga and its children whose leases expired. They may book after an undo.
        unstarted: how many leases of each job `ctx.attempt` leaves out.
    """

    lines: list[Line] = field(default_factory=list)
    state: JobState | None = None
    is_past_return: bool = False
    lost: set[tuple[JobId, int]] = field(default_factory=set)
    unstarted: Counter[JobId] = field(default_factory=Counter)

    def check(self) -> Iterator[str]:
        """Compare what is left with the end of the saga."""
        booked, undone = set[str](), set[str]()
        for line in self.lines:
            item = line["item"]
            if line["is_undo"]:
                booked.discard(item)
                undone.add(item)
            elif item not in undone or (line["job_id"], line["attempt"]) not in self.lost:
                booked.add(item)
        due = {
            JobState.SUCCEEDED: {*BOOKINGS, LAST_BOOKING},
            JobState.CANCELLED: set(BOOKINGS if self.is_past_return else ()),
        }
        if booked != due.get(self.state) or booked & undone:
            yield f"is {self.state}, but keeps {sorted(booked)} and has undone {sorted(undone)}"


class Books:
    """Follows the journal and the events, and adds the sagas to `counts`."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._accounts: defaultdict[JobId, Account] = defaultdict(Account)
        self._of_job: dict[JobId, Account] = {}

    def enter(self, line: Line) -> None:
        """Note a booking or its undo."""
        self._accounts[line["saga"]].lines.append(line)

    def take(self, event: JobEvent) -> None:
        """Note the next event of any job."""
        kind = event.wire_name.removesuffix(SUFFIX)
        if isinstance(event, Enqueued) and kind in (Kind.SAGA, Kind.BOOKING):
            self._of_job[event.job_id] = self._accounts[(event.caller or event).job_id]
        if (account := self._of_job.get(event.job_id)) is None:
            return
        if isinstance(event, LeaseExpired):
            account.lost.add((event.job_id, event.attempt - account.unstarted[event.job_id]))
        elif isinstance(event, Returned) and event.unstarted:
            account.unstarted[event.job_id] += 1
        if kind == Kind.SAGA:
            account.state = event.state
            account.is_past_return |= isinstance(event, StepRecorded) and event.name.endswith(NO_RETURN)

    def forget(self, job_id: JobId) -> Iterator[str]:
        """Check a job that was purged long ago, if it is a saga."""
        self._of_job.pop(job_id, None)
        if (account := self._accounts.pop(job_id, None)) is not None:
            undos = len({line["item"] for line in account.lines if line["is_undo"]})
            self._counts.update(["sagas", f"sagas: {account.state} after {undos} undos"])
            yield from (f"{job_id} {problem}" for problem in account.check())

    def finish(self) -> Iterator[str]:
        """Check all other sagas. The log has ended."""
        for job_id in list(self._accounts):
            yield from self.forget(job_id)
