"""Reads the failures that handlers with a `JobContext` have recorded, in the releases 0.4.0 to 0.11.0.

A reader of the package can skip this module. Such a handler had no tries. If it caught the exception of a
step or a call and went on, the worker recorded `failed#<n>:<name>`, with numbers that ran through the whole
job. The value had the `error`, or said how asyncio had `cancelled` the operation, or had neither for a call.
If the handler raised the exception after all, `retry#<n>:<name>` *withdrew* the failures whose numbers it
lists, so that these steps ran again. An empty list was a hint for that worker.

Here they become records of today, so that the job keeps its branch. Only the attempt's view changes: each
record keeps its position, and nothing is written. Where the branch is not certain, the job must not go on.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final, cast

from msgspec.structs import replace

from tidelog.handler.durable.errors import StepChanged
from tidelog.util.redaction import Redact, redacted
from tidelog_events.bounds import cut_text
from tidelog_events.jsontext import NULL, from_python, loads
from tidelog_events.replies import Grant
from tidelog_events.steps import StepKind, StepMark, StepValue, TryName, is_failure_record, last_try
from tidelog_events.undos import Undos

_LONG_AGO: Final = "1970-01-01T00:00:00Z"
_MAX_MESSAGE_BYTES: Final = 1_000
_REMEDY: Final = "Let a worker of release 0.11.0 finish the job, or cancel it and do the rest by hand"


class UnknownBranch(StepChanged):
    """The old records of a job do not tell how it goes on. The message quotes only the names of steps."""


def has_old_failures(steps: Sequence[StepValue]) -> bool:
    """Whether a handler needs `OldFailures` to continue a job. Running its undos needs none."""
    return any(map(_is_old, steps)) and Undos.of(steps).cancellation is None


def _is_old(step: StepValue) -> bool:
    """Whether a record is a failure or a withdrawal in the old form."""
    has_old_form = not step.handler_version and step.kind is not StepKind.SLEEP
    return has_old_form and is_failure_record(step.name, step.kind)


class OldFailures:
    """The decrypted records of a job that has old failures. Raises `UnknownBranch`.

    Attributes:
        steps: all records, in today's form.
    """

    def __init__(self, steps: Sequence[StepValue], redact: Redact) -> None:
        self._stored = steps
        self._redact = redact
        self._by_name = {step.name: step for step in steps}
        self._positions = {step.name: position for position, step in enumerate(steps)}
        self._failures: dict[int, dict[str, Any]] = {}
        """The value of each failure, by its position."""
        self._withdrawals: dict[int, int] = {}
        """For the position of each withdrawn failure, the position of its withdrawal."""
        self._read()
        self._final = self._final_failures()
        """For each step or call whose failure the handler must get again, the position of that failure."""
        self.steps = tuple(self._current(position, step) for position, step in enumerate(steps))

    def upgraded(self, grant: Grant) -> Grant:
        """The grant with today's records. A withdrawal counts as a requeue with `retry_failed`."""
        retried = tuple(self._name_at(position) for position in self._withdrawals)
        return replace(
            grant,
            steps=self.steps,
            retried_steps=(*(grant.retried_steps or ()), *retried),
            unordered_steps=max([grant.unordered_steps or 0, *self._withdrawals.values()]),
        )

    def possible_pauses(self, grant: Grant) -> Iterator[str]:
        """The waits after a final failure, which the handler must reach before it does anything new.

        One that it does not reach may be a pause of a retry loop that had tries left. The failure was then
        not final, and the handler is on its way to a fallback that the job had not chosen.
        """
        if not self._final:
            return
        for step in islice(self._stored, min(self._final.values()), None):
            if step.kind is StepKind.SLEEP and not step.handler_version and step.origin[1] is None:
                yield step.name
        yield from (name for name, version in (grant.open_waits or {}).items() if not version)

    def _read(self) -> None:
        position_of_number: dict[int | None, int] = {}
        for position, step in enumerate(self._stored):
            if not _is_old(step):
                continue
            value = cast("Any", loads(step.value))
            if isinstance(value, list):
                for number in position_of_number.keys() & value:
                    self._withdrawals[position_of_number[number]] = position
            elif isinstance(value, dict):
                position_of_number[step.origin[1]] = position
                self._failures[position] = value

    def _name_at(self, position: int) -> str:
        return self._stored[position].origin[0]

    def _final_failures(self) -> dict[str, int]:
        newest = {self._name_at(position): position for position in self._failures}
        return {
            name: position
            for name, position in newest.items()
            if position not in self._withdrawals and not self._has_succeeded(name, position)
        }

    def _has_succeeded(self, name: str, position: int) -> bool:
        """Whether a step has got a value since. A caught call stayed failed, whatever became of its child."""
        is_call = last_try(name, self._by_name) > 0
        return name in self._by_name and (not is_call or self._positions[name] < position)

    def _current(self, position: int, step: StepValue) -> StepValue:
        if not _is_old(step):
            is_clean_up = any(start < position < end for start, end in self._withdrawals.items())
            return replace(step, marks=(StepMark.FALLBACK,)) if is_clean_up else step
        name = self._name_at(position)
        if position in self._failures and step.kind is StepKind.TIMEOUT:
            raise _unknown(f"asyncio has cancelled the wait for {name!r}")
        if tries := last_try(name, self._by_name):
            return self._of_call(position, name, tries)
        if position not in self._failures:
            return replace(step, kind=StepKind.SLEEP)  # a pause between two tries, which is over
        return replace(step, value=from_python(self._failed_try(position, name)))

    def _failed_try(self, position: int, name: str) -> dict[str, str | None]:
        if self._final.get(name) != position:
            return {"error_type": "", "message": "", "retry_at": _LONG_AGO}
        failure = self._failures[position]
        if (cancelled := failure.get("cancelled")) is not None:
            if cancelled["timeout"] is None:
                raise _unknown(f"asyncio has cancelled the step {name!r}")
            return {"error_type": "TimeoutError", "message": "", "retry_at": None}
        if not (error := failure.get("error")):
            raise _unknown(f"the step {name!r} has raised an exception that was too large to record")
        class_name = error["class"].rpartition(":")[2].rpartition(".")[2]
        message = redacted(self._redact, error.get("message", ""), "")  # an encrypted record has secrets
        return {"error_type": class_name, "message": cut_text(message, _MAX_MESSAGE_BYTES), "retry_at": None}

    def _of_call(self, position: int, name: str, tries: int) -> StepValue:
        """Today, the number in these names is that of the call's try, so a further try could need them."""
        step = self._stored[position]
        if self._final.get(name) == position:
            if "cancelled" in self._failures[position]:
                raise _unknown(f"asyncio has cancelled the call {name!r}")
            if self._positions.get(TryName.ENDED.of(name, tries), position) >= position:
                raise _unknown(f"the child of the call {name!r} has run again after its failure was caught")
            return replace(step, name=TryName.FAILED.of(name, tries), value=NULL)
        if name not in self._final and name not in self._by_name:
            raise _unknown(f"the call {name!r} was to be tried again after a clean-up")
        return replace(step, name=f"withdrawn#{position}", kind=StepKind.SLEEP)  # nothing asks for it


def skipped_pause(name: str) -> UnknownBranch:
    """The ending of an attempt whose handler has not reached one of the `possible_pauses`."""
    return UnknownBranch(
        f"the handler skips the wait {name!r}, which followed a failure while it took a JobContext. If that "
        f"wait was no pause between two tries, keep it for the jobs whose `ctx.first_version` is 0. "
        f"Otherwise the step had tries left. {_REMEDY}"
    )


def _unknown(what: str) -> UnknownBranch:
    return UnknownBranch(f"while the handler took a JobContext, {what}. {_REMEDY}")
