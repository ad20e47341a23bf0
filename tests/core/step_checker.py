"""Checks the steps, cursors, waits and calls in the events of a partition against the contract."""

from dataclasses import dataclass, field

from tests.fold import Folded
from tests.torture.undos import begins_undos, owed_undos

from tidelog_events.calls import Child
from tidelog_events.instants import LAST_INSTANT, SECOND, Instant
from tidelog_events.replies import Grant
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.steps import JobWait
from tidelog_events.transitions import (
    CursorSaved,
    JobEvent,
    JobSignalled,
    Requeued,
    Rescheduled,
    Returned,
    StepRecorded,
    StepsDropped,
)


@dataclass(slots=True)
class LoggedSteps:
    """What the log says about the steps of one job."""

    steps: list[StepRecorded] = field(default_factory=list)
    next_calls: list[str] = field(default_factory=list)
    """The calls of its wait that the engine is to begin."""
    owes_call: bool = False
    timeouts: dict[str, Instant] = field(default_factory=dict)
    may_hold_timeouts: bool = False
    sleeps: dict[str, Instant] = field(default_factory=dict)
    cursor: bytes = b"null"
    waits: int = 0
    steps_at_requeue: int = 0
    stopping: list[str] = field(default_factory=list)

    @property
    def has_work(self) -> bool:
        """Whether the handler has recorded a step that is not a wait, or has begun a call."""
        return any(step.kind in ("Step", "Call") for step in self.steps)

    @property
    def is_undoing(self) -> bool:
        """Whether the job has begun its undos."""
        return any(map(begins_undos, self.steps))

    @property
    def has_undos(self) -> bool:
        """Whether the job needs a worker to become Cancelled."""
        return self.is_undoing or bool(owed_undos(self.steps))

    @property
    def tries(self) -> dict[str, tuple[int, Child]]:
        """The number and the child of the newest try of each call."""
        begun = (
            (*step.name.removeprefix("call#").split(":", 1), step.child)
            for step in self.steps
            if step.kind == "Call"
        )
        return {name: (int(number), child) for number, name, child in begun}

    @property
    def open_calls(self) -> dict[str, Child]:
        """The child of each call that has begun and not ended."""
        names = {step.name for step in self.steps}
        return {
            name: child
            for name, (number, child) in self.tries.items()
            if names.isdisjoint([name, f"ended#{number}:{name}"])
        }

    def see(self, event: JobEvent, before: Folded) -> None:
        """Check the next event of the job."""
        names = [step.name for step in self.steps]
        assert not self.owes_call or getattr(event, "kind", None) == "Call", "an output woke nobody"
        match event:
            case StepRecorded():
                assert event.name not in names, "the first value wins"
                assert event.position == len(names)
                self._see_step(event, before)
            case StepsDropped():
                self._see_drop(event, before)
            case CursorSaved():
                assert event.worker_id == before.lease_owner
                self.cursor = event.cursor
            case Returned(wait=wait) if wait is not None:
                assert before.cancel_requested is self.is_undoing
                # An engine that holds timeouts back puts off a job whose wait has ended unrecorded.
                is_put_off = wait.until <= event.at and event.due_time == event.at + SECOND // 2
                assert event.due_time == wait.until or (is_put_off and self.may_hold_timeouts)
                self.waits += 1
                assert all(wait.until <= each.until for each in wait.named)
                unbegun = (each for each in wait.named if each.kind == "Call" and each.name not in self.tries)
                self.next_calls = [each.name for each in unbegun if each.until == LAST_INSTANT]
                assert not self.next_calls or any(each.name in self.open_calls for each in wait.named)
                self._see_waits(event, wait, names)
            case Rescheduled() if before.wait is not None:
                for name in [each.name for each in before.wait.named if each.name in self.sleeps][:1]:
                    self.sleeps[name] = event.due_time
            case Requeued():
                self.waits = 0
                if event.kept_steps is not None:
                    self.steps, self.cursor = self.steps[: event.kept_steps], b"null"
                for position in reversed(event.dropped_steps):
                    dropped = self.steps.pop(position)
                    assert dropped.kind in ("Step", "Timeout", "Sleep")
                    assert dropped.name.startswith(("failed#", "retry#"))
                has_failure = any(step.kind == "CallFailed" for step in self.steps)
                self.steps_at_requeue = len(self.steps) if has_failure else 0
        self._see_stopping(event, before)
        if event.state.is_terminal or begins_undos(event):
            self.timeouts.clear()
            self.sleeps.clear()

    def _see_waits(self, event: Returned, wait: JobWait, names: list[str]) -> None:
        for each in wait.named:
            if each.kind == "Call":
                assert each.until == (event.at if self._is_over(each.name, wait) else LAST_INSTANT)
            elif each.kind == "Sleep" and not wait.others:
                assert each.name in names
            elif each.name in names:
                assert event.due_time <= event.at, "no signal is lost"
            else:
                known = self.timeouts.pop(each.name, self.sleeps.pop(each.name, each.until))
                assert known == each.until
                (self.sleeps if each.kind == "Sleep" else self.timeouts)[each.name] = each.until

    def _see_drop(self, event: StepsDropped, before: Folded) -> None:
        assert (before.state, before.lease_owner) == (JobState.LEASED, event.worker_id)
        tries = self.tries
        for position in reversed(event.dropped_steps):
            assert self.steps.pop(position).kind in ("Step", "Sleep")
            self.steps_at_requeue -= position < self.steps_at_requeue
        assert self.tries == tries

    def _see_stopping(self, event: JobEvent, before: Folded) -> None:
        stopping, self.stopping = self.stopping, [name for name in self.stopping if name in self.open_calls]
        if isinstance(event, StepRecorded) and event.kind == "CallFailed" and stopping != self.stopping:
            self.steps_at_requeue = len(self.steps)
        is_end = event.state.is_terminal and not before.state.is_terminal and event.state != "Succeeded"
        is_request = event.TYPE == "cancel_requested" and not event.undo
        if is_request or (is_end and (event.state == "Cancelled" or before.deadline)):
            self.stopping = list(self.open_calls)

    def _is_over(self, name: str, wait: JobWait) -> bool:
        """Whether a call makes the job due that has this wait."""
        calls = self.open_calls
        has_output = any((step.name, step.kind) == (name, "Output") for step in self.steps)
        has_others = any(each.kind == "Call" and each.name in calls for each in wait.named)
        return name not in (*calls, *self.next_calls) and not (has_output and wait.all_calls and has_others)

    def _see_beginning(self, event: StepRecorded) -> None:
        name = event.name.partition(":")[2]
        number, _ = self.tries.get(name, (0, None))
        assert (event.name, event.value) == (f"call#{number + 1}:{name}", b"null")
        assert name not in self.open_calls, "a call has one child at a time"
        assert event.worker_id is not None or name in self.next_calls or self.is_undoing
        self.next_calls, self.owes_call = [each for each in self.next_calls if each != name], False

    def _see_end(self, event: StepRecorded, before: Folded) -> None:
        name = event.name if event.kind == "Output" else event.name.partition(":")[2]
        number, child = self.tries[name]
        assert (event.child, event.worker_id) == (child, None)
        if event.kind == "CallFailed":
            assert event.name == f"ended#{number}:{name}"
            assert name in self.open_calls
        self.steps.append(event)
        assert event.state != "Succeeded"
        assert event.state != "Cancelled" or before.caller is not None
        waits = () if before.wait is None else before.wait.named
        is_awaited = any(each.name == name and each.kind in ("Call", "Signal") for each in waits)
        is_due = is_awaited and self._is_over(name, before.wait)
        if is_due and self.next_calls and event.kind == "Output" and not isinstance(event, JobSignalled):
            self.owes_call, is_due = True, False
        assert isinstance(event, JobSignalled) is (is_due or event.state.is_terminal)
        assert getattr(event, "due_time", None) == (min(before.due_time, event.at) if is_due else None)

    def _see_step(self, event: StepRecorded, before: Folded) -> None:
        timeout, wake_up = self.timeouts.pop(event.name, None), self.sleeps.pop(event.name, None)
        assert bool(event.child) is (event.kind in ("Call", "Output", "CallFailed"))
        if event.kind in ("Output", "CallFailed"):
            self._see_end(event, before)
            return
        if begins_undos(event):
            assert (before.cancel_requested, before.deadline, event.worker_id) == (True, None, None)
            assert event.due_time == min(before.due_time, event.at)
            self.steps.append(event)
            return
        if event.kind == "Call":
            self._see_beginning(event)
        was_open = self.open_calls.keys()
        self.steps.append(event)
        if event.state.is_terminal:
            assert event.kind == "Signal"
            assert event.state in REQUEUEABLE_STATES
        assert (event.kind == "Signal") is isinstance(event, JobSignalled)
        is_overdue = any(end is not None and end <= event.at for end in (timeout, wake_up))
        if event.worker_id is not None:
            assert (before.state, before.lease_owner) == (JobState.LEASED, event.worker_id)
        elif isinstance(event, JobSignalled):
            waits = () if before.wait is None else before.wait.named
            names = {event.name, *(was_open - self.open_calls.keys())}
            is_awaited = any(each.name in names and each.kind in ("Signal", "Call") for each in waits)
            assert event.due_time == (min(before.due_time, event.at) if is_awaited else None)
            assert not is_overdue
        elif event.kind == "Call" and self.is_undoing:  # it waits for a failed child
            assert before.state is not JobState.LEASED
            assert any((step.kind, step.child) == ("CallFailed", event.child) for step in self.steps)
        elif event.kind == "Call":
            assert (before.state, before.due_time) == (JobState.SCHEDULED, LAST_INSTANT)
        else:
            assert is_overdue
            assert event.kind == ("Timeout" if wake_up is None else "Sleep")

    def check_grant(self, grant: Grant) -> None:
        """A worker gets everything that was recorded, so no recorded step runs again."""
        granted = [(step.name, step.kind, step.value, step.child) for step in grant.steps or ()]
        assert granted == [(step.name, step.kind, step.value, step.child) for step in self.steps]
        assert (grant.steps_at_requeue or 0) == self.steps_at_requeue
        assert grant.stopping_call in self.stopping or not (grant.stopping_call or self.stopping)
        assert (grant.cursor or b"null", grant.waits or 0) == (self.cursor, self.waits)
