"""What a requeue should do about the failures that have ended a durable handler.

A step may run again only if the handler has done nothing because of its failure. Otherwise a saga could
succeed after it has undone its work.
"""

from dataclasses import dataclass

from tidelog.handler.durable.operations import StrictOperation
from tidelog.handler.durable.tries import StepOperation
from tidelog_events.commands import Failure


@dataclass(slots=True, eq=False)
class MetFailure:
    """A `StepFailed` or `CallFailed` raised in a branch. It counts as handled once another step follows."""

    operation: StrictOperation
    error: BaseException
    is_handled: bool = False


class MetFailures:
    """The failures that the handler has got in one attempt."""

    def __init__(self) -> None:
        self._met: list[MetFailure] = []
        self._together: list[list[BaseException]] = []

    def add(self, operation: StrictOperation, error: BaseException) -> MetFailure:
        """Note that a failure is being raised in a branch."""
        self._met.append(MetFailure(operation, error))
        return self._met[-1]

    def join(self, errors: list[BaseException]) -> None:
        """Note that several branches have failed, and that their fork raises only the first of the errors."""
        self._together.append(errors)

    def attach_causes(self) -> None:
        """Attach the original exceptions, so that the report shows their tracebacks.

        This happens only after the handler has ended, because a replay could not give it the same causes.
        """
        for met in self._met:
            if isinstance(met.operation, StepOperation) and met.error.__cause__ is None:
                met.error.__cause__ = met.operation.error

    def advise(self, outcome: Failure, error: BaseException) -> None:
        """Tell the engine what a plain requeue does, if the attempt's exception dead-letters the job."""
        causes = self._causes(error)
        fatal = [met for met in self._met if id(met.error) in causes]
        if not fatal:
            return
        attempt = fatal[0].operation.attempt
        failures = [attempt.failure_records[met.operation.name] for met in fatal if not met.is_handled]
        names = {name for records in failures for name in records}
        outcome.retry_steps = tuple(at for at, name in enumerate(attempt.records.steps) if name in names)
        if not outcome.retry_steps:
            outcome.cleaned_up_after = fatal[0].operation.name

    def _causes(self, error: BaseException) -> set[int]:
        seen: set[int] = set()
        errors = [error]
        for each in errors:
            if id(each) not in seen:
                seen.add(id(each))
                errors += [link for link in (each.__cause__, each.__context__) if link is not None]
                errors += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
                errors += [other for group in self._together if group[0] is each for other in group]
        return seen
