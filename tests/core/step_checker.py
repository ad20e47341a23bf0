"""Checks the steps, cursors and waits in the events of a partition against the contract."""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.fold import Folded

from tidelog_events.instants import Instant
from tidelog_events.replies import Grant
from tidelog_events.states import JobState
from tidelog_events.transitions import CursorSaved, JobEvent, JobSignalled, Requeued, Returned, StepRecorded


@dataclass(slots=True)
class LoggedSteps:
    """What the log says about the steps of one job."""

    steps: list[StepRecorded] = field(default_factory=list)
    timeouts: dict[str, Instant] = field(default_factory=dict)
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
                if wait.kind == "Sleep":
                    assert wait.name in names
                elif wait.name in names:
                    assert event.due_time == event.at, "no signal is lost"
                elif wait.kind == "Signal":
                    assert self.timeouts.setdefault(wait.name, wait.until) == wait.until
            case Requeued():
                self.waits = 0
                if event.kept_steps is not None:
                    self.steps, self.cursor = self.steps[: event.kept_steps], b"null"
        if event.state.is_terminal:
            self.timeouts.clear()

    def _see_step(self, event: StepRecorded, before: Folded) -> None:
        self.steps.append(event)
        timeout = self.timeouts.pop(event.name, None)
        assert not event.state.is_terminal
        assert (event.kind == "Timeout") is (timeout is not None and timeout <= event.at)
        assert (event.kind == "Signal") is isinstance(event, JobSignalled)
        if event.kind in ("Step", "Sleep"):
            assert (before.state, before.lease_owner) == (JobState.LEASED, event.worker_id)
        elif isinstance(event, JobSignalled):
            is_awaited = before.wait is not None and (before.wait.kind, before.wait.name) == (
                "Signal",
                event.name,
            )
            assert event.due_time == (min(before.due_time, event.at) if is_awaited else None)

    def check_grant(self, grant: Grant) -> None:
        """A worker gets everything that was recorded, so no recorded step runs again."""
        granted = [(step.name, step.kind, step.value) for step in grant.steps or ()]
        assert granted == [(step.name, step.kind, step.value) for step in self.steps]
        assert (grant.cursor or b"null", grant.waits or 0) == (self.cursor, self.waits)
