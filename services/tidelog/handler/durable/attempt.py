"""The state of one attempt of a durable handler."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import NoReturn
from weakref import proxy

from tidelog.client.invalid import shown
from tidelog.handler.durable.cursors import Cursors
from tidelog.handler.durable.errors import InvalidStep
from tidelog.handler.durable.notes import Notes
from tidelog.handler.durable.old_data import OldFailures, has_old_failures, skipped_pause
from tidelog.handler.durable.room import Room
from tidelog.handler.durable.step_port import StepHost
from tidelog.handler.durable.step_records import StepRecords
from tidelog.handler.durable.versions import REMEDY, Past
from tidelog.handler.durable.wait_ends import WaitEnds
from tidelog.handler.durable.waves import Waves
from tidelog.handler.failure import CancelJob, verdict_on
from tidelog.handler.waits import Snooze, Waiting
from tidelog_events.fields import InvalidValue
from tidelog_events.jsontext import JsonBytes
from tidelog_events.replies import Grant
from tidelog_events.step_notes import OperationKind, StepNote
from tidelog_events.steps import (
    FAILURE_NAME,
    STEP_NAME,
    StepKind,
    StepMark,
    StepValue,
    TryName,
    is_failure_record,
)


class StrictAttempt:
    """Checks the rules of one attempt. A broken rule ends the attempt even if the handler catches the error.

    Attributes:
        ending: what the attempt ends with. None while it goes on.
        interrupted: what the handler was awaiting when a cancellation reached it, if one has.
        failure_records: for each step or call, the records of its failed tries and of their pauses.
        on_record: called with the handler's name for each record that the attempt learns of or drops.
        on_begin: called with the name of new work before it begins. `tidelog check` ends its replays there.
        used: the names that the handler may not use again in this attempt.
        last_step: the name of the step or call that the handler has reached last.
    """

    def __init__(self, grant: Grant, host: StepHost, version: int) -> None:
        self._old_pauses: list[str] = []
        if grant.steps and has_old_failures(grant.steps):
            old = OldFailures(grant.steps, host.redact)
            self._old_pauses = list(old.possible_pauses(grant))
            grant = old.upgraded(grant)
        self.grant, self.host, self.version = grant, host, version
        owner: StrictAttempt = proxy(self)  # a reference cycle would leave the attempt to the collector
        self.records = StepRecords(grant, host, owner)
        self.records.on_drop = lambda step: owner._dropped(step)  # a bound method would be a strong reference
        self.ending: BaseException | None = None
        self.interrupted: str | None = None
        self.failure_records: defaultdict[str, dict[str, StepValue]] = defaultdict(dict)
        self.on_record: Callable[[str], None] = lambda _: None
        self.on_begin: Callable[[str], None] = lambda _: None
        self.used: set[str] = set()
        self.last_step: str | None = None
        self._has_recorded = False
        steps, unordered = grant.steps or (), grant.unordered_steps or 0
        self.past = Past(
            steps, version, host.removed_steps, unordered, grant.open_waits or None, grant.retried_steps or ()
        )
        self.room = Room(grant, self.records, self.used)
        self.cursors = Cursors(grant, host, self.records)
        self.wait_ends = WaitEnds(grant)
        self.notes = Notes(host.now)
        self.waves = Waves(host, self.records, self.room, self.notes)
        host.send_notes(self.notes.for_heartbeat)
        for position, step in enumerate(steps):
            self.recorded(step, position)

    @property
    def wants_replay(self) -> bool:
        """Whether a test harness wants the handler to start over, since there is a new record."""
        return self.host.on_path is not None and self._has_recorded

    @property
    def is_aborted(self) -> bool:
        """Whether the attempt ends with an error or a cancellation. A wait lets started work finish."""
        return self.ending is not None and not isinstance(self.ending, Waiting)

    @property
    def refuses_new_work(self) -> bool:
        """Whether `check_new_work` would stop the job now, so that the engine must begin no call either."""
        return bool(self.past.skipped())

    def meet(self, name: str, method: str) -> None:
        """Check the name of a step, a wait, a call or a race, and note that the handler has reached it."""
        try:
            STEP_NAME.read(name)
        except InvalidValue as error:
            self.refuse(f"The name {shown(str(name))} of {method} {error.message}.")
        if FAILURE_NAME.fullmatch(name):
            self.refuse(
                f"The name {name!r} of {method} has the form of a recorded failure. Choose another one."
            )
        if name in self.used:
            self.refuse(f"The name {name!r} is used twice in one attempt. In a loop, add a number to it.")
        self.used.add(name)
        self.past.meet(name)

    def check_running(self) -> None:
        """Raise if the attempt is ending, so that the handler begins nothing further.

        An error is raised only once, and `CancelledError` from then on. Otherwise a loop with `except
        Exception` would never end.
        """
        if isinstance(self.ending, Exception):
            raise asyncio.CancelledError("the attempt has ended")
        if self.ending is not None:
            raise self.ending
        if self.host.is_stopping():
            self.end_with(asyncio.CancelledError("the handler should stop"))
        self.check_interruption()

    def check_interruption(self) -> None:
        """Stop the job if its handler goes on after a cancellation that a replay would not repeat."""
        if self.interrupted is not None and not self.host.is_stopping():
            self.refuse(
                f"The handler went on after asyncio had cancelled {self.interrupted}, for example by a "
                "timeout. Use Step(timeout=…), the timeout of a call or a wait, or ctx.race instead."
            )

    def check_replayed(self, doing: str) -> None:
        """Dead-letter the job if the handler goes on, but has skipped a record of its own version."""
        if self._old_pauses:
            self.check_old_pauses()
        if (name := next(iter(self.past.required), None)) is not None:
            self.refuse(f"The handler {doing} without having met the recorded step {name!r}. {REMEDY}")

    def check_old_pauses(self) -> None:
        """Release the job if the handler has skipped one of `OldFailures.possible_pauses`."""
        for name in self._old_pauses:
            if name not in self.past.met:
                self.end_with(skipped_pause(name))

    def check_new_work(self, name: str) -> None:
        """Refuse an operation that might repeat a skipped record under a new name, or build on what it undid.

        Another try of a failed step is no new work, since the job has had a step with that name.
        """
        if self.past.unmet and not self.past.is_retried(name) and (skipped := self.past.skipped()):
            self.refuse(
                f"The handler begins {name!r} without having met the step {skipped[0]!r}. If you have added, "
                "renamed or reordered steps, keep the old path for older jobs with `ctx.first_version`. "
                f"Then deploy and requeue. {self._advice_to_remove(skipped[0])}"
            )

    def _advice_to_remove(self, skipped: str) -> str:
        case = f"the job is no longer meant to reach {skipped!r}"
        if self.past.has_met_retried:
            case = f"only the retry has led to that step, and {skipped!r} has kept its name"
        return (
            f"If {case}, add {skipped!r} to `removed_steps` instead. If that step has undone work, only a "
            "rerun can start over."
        )

    def check_complete(self) -> None:
        """As `check_replayed`, when the handler has returned."""
        self.check_replayed("has returned")
        if self.past.unmet and (skipped := self.past.skipped_at_return()):
            self.refuse(
                f"The handler has returned without having met the step {skipped[0]!r}, which an earlier "
                "version has recorded. If that is intended, and the step has undone no work, add it to the "
                "`removed_steps` of the job type."
            )

    def cancellation_in(self, error: BaseException) -> BaseException | None:
        """The `CancelJob` for which an exception or a group stands, if there is one."""
        _, reason = verdict_on(error, self.grant, self.host.now(), None)
        return reason if issubclass(type(reason), CancelJob) else None

    def check_snooze(self, error: BaseException | None) -> None:
        """Warn if an exception of the handler's own code is a snooze that comes after a step."""
        if isinstance(error, Snooze) and self.ending is None and self.last_step is not None:
            self.host.warn_once(
                "snooze",
                f"the handler has raised Snooze after the step {self.last_step!r}, whose value will be the "
                "same in every attempt. To poll, raise Snooze within the step. To pause, use ctx.sleep",
            )

    async def record(
        self,
        name: str,
        text: JsonBytes,
        kind: StepKind = StepKind.STEP,
        cancels: tuple[str, ...] = (),
        *,
        marks: tuple[StepMark, ...] = (),
        step: str | None = None,
        is_alone: bool = False,
    ) -> None:
        """Record a value. The same command cancels the children of the calls named in `cancels`.

        `step` names the step whose value or failure this is. With `is_alone`, nothing else is open, and the
        engine can refuse the record only for its size.
        """
        prepare = partial(self.records.prepare, name, text, kind, cancels=cancels, marks=marks)
        if self.host.emitter is not None:
            await self.host.emitter.flush()
        if is_alone and self.host.emitter is None:  # followers rely on the engine's word for a finished step
            await self.waves.record_alone(await prepare(), step)
        else:
            await self.waves.record(prepare, step)

    def last_notes(self) -> tuple[StepNote, ...]:
        """The notes for a suspension. They withdraw the errors of steps that a deploy has removed."""
        for name in sorted(self.failure_records.keys() - self.used):
            if TryName.CALL.of(name, 1) not in self.records.steps:
                self.notes.add(name, OperationKind.STEP, error="")
        return self.notes.take()

    async def make_room(self, places: int) -> None:
        """Drop the superseded records if the job is short of room. No record may be in flight."""
        if drops := self.room.drops(places=places):
            await self.records.poll(drops)

    def _dropped(self, step: StepValue) -> None:
        name, _ = step.origin
        self.room.remove(step.name)
        self.failure_records.get(name, {}).pop(step.name, None)
        self.on_record(name)

    def recorded(self, step: StepValue, position: int, /) -> None:
        """Index a record if it belongs to a failed try, and tell the scheduler about it."""
        name, _ = step.origin
        self._has_recorded |= position >= len(self.grant.steps or ())
        self.room.add(step)
        if is_failure_record(step.name, step.kind):
            self.failure_records[name][step.name] = step
        self.on_record(name)

    def end(self, ending: BaseException) -> BaseException:
        """Set the ending, and return it. The first one counts, except that an error replaces a wait."""
        if self.ending is None or (isinstance(self.ending, Waiting) and not isinstance(ending, Waiting)):
            self.ending = ending
        return self.ending

    def end_with(self, ending: BaseException) -> NoReturn:
        """End the attempt."""
        raise self.end(ending) from None

    def refuse(self, message: str) -> NoReturn:
        """Dead-letter the job."""
        self.end_with(InvalidStep(message))
