"""Checks the steps, cursors and waits in the events of a partition against the contract."""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.fold import Folded

from tidelog_events.instants import Instant
from tidelog_events.replies import Grant
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.transitions import (
    CursorSaved,
    JobEvent,
    JobSignalled,
    Requeued,
    Rescheduled,
    Returned,
    StepRecorded,
)


@dataclass(slots=True)
class LoggedSteps:
    """What the log says about the steps of one job."""

    steps: list[StepRecorded] = field(default_factory=list)
    timeouts: dict[str, Instant] = field(default_factory=dict)
    sleeps: dict[str, Instant] = field(default_factory=dict)
    cursor: bytes = b"null"
    waits: int = 0

    @property
    def has_work(self) -> bool:
        """Whether the handler has recorded a step that is not a wait."""
        return any(step.kind == "Step" for step in self.steps)

    def see(self, event: JobEvent, before: Folded) -> None:
        """Check the next event of the job."""
        names = [step.name for step in self.steps]
        match event:
            case StepRecorded():
                assert event.name not in names, "the first value wins"
                assert event.position == len(names)
                self._see_step(event, before)
            case CursorSaved():
                assert event.worker_id == before.lease_owner
                self.cursor = event.cursor
            case Returned(wait=wait) if wait is not None:
                assert not before.cancel_requested
                assert event.due_time == wait.until
                self.waits += 1
                assert all(wait.until <= each.until for each in wait.named)
                for each in wait.named:
                    if each.kind == "Sleep" and not wait.others:
                        assert each.name in names
                    elif each.name in names:
                        assert event.due_time <= event.at, "no signal is lost"
                    else:
                        known = self.timeouts.pop(each.name, self.sleeps.pop(each.name, each.until))
                        assert known == each.until
                        (self.sleeps if each.kind == "Sleep" else self.timeouts)[each.name] = each.until
            case Rescheduled() if before.wait is not None:
                for name in [each.name for each in before.wait.named if each.name in self.sleeps][:1]:
                    self.sleeps[name] = event.due_time
            case Requeued():
                self.waits = 0
                if event.kept_steps is not None:
                    self.steps, self.cursor = self.steps[: event.kept_steps], b"null"
        if event.state.is_terminal:
            self.timeouts.clear()
            self.sleeps.clear()

    def _see_step(self, event: StepRecorded, before: Folded) -> None:
        self.steps.append(event)
        timeout, wake_up = self.timeouts.pop(event.name, None), self.sleeps.pop(event.name, None)
        if event.state.is_terminal:
            assert event.kind == "Signal"
            assert event.state in REQUEUEABLE_STATES
        assert (event.kind == "Signal") is isinstance(event, JobSignalled)
        is_overdue = any(end is not None and end <= event.at for end in (timeout, wake_up))
        if event.worker_id is not None:
            assert (before.state, before.lease_owner) == (JobState.LEASED, event.worker_id)
        elif isinstance(event, JobSignalled):
            waits = () if before.wait is None else before.wait.named
            is_awaited = any((each.kind, each.name) == ("Signal", event.name) for each in waits)
            assert event.due_time == (min(before.due_time, event.at) if is_awaited else None)
            assert not is_overdue
        else:
            assert is_overdue
            assert event.kind == ("Timeout" if wake_up is None else "Sleep")

    def check_grant(self, grant: Grant) -> None:
        """A worker gets everything that was recorded, so no recorded step runs again."""
        granted = [(step.name, step.kind, step.value) for step in grant.steps or ()]
        assert granted == [(step.name, step.kind, step.value) for step in self.steps]
        assert (grant.cursor or b"null", grant.waits or 0) == (self.cursor, self.waits)
