"""Failed attempts and their exceptions."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from tidelog.testing.engine import Ledger
from tidelog_events.causes import lease_expired
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId
from tidelog_events.transitions import DeadLettered, LeaseExpired, Quarantined, RetryScheduled


class HarnessError(TidelogError):
    """The test uses the harness in a way that does not work. The message says what to change."""


class AttemptFailed(TidelogError):
    """An attempt failed, but its handler raised nothing. The message is the error in the log.

    Reasons are a timeout, a payload that does not match the handler's arguments, a wire name without a
    handler, and an output that is too large.
    """


@dataclass(frozen=True, slots=True)
class Raised:
    """A failed attempt.

    Attributes:
        job_id: the job.
        attempt: its number, from 1.
        error: the handler's exception, with its traceback. `AttemptFailed` if there was none.
    """

    job_id: JobId
    attempt: int
    error: BaseException


class FailureCollector:
    """Matches the failed attempts in the log with the exceptions that handlers raised."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._seen = 0
        self._raised: Counter[tuple[JobId, int]] = Counter()

    def take(self, raised: list[Raised]) -> list[Raised]:
        """The attempts that failed since the last call. `raised` are those whose handler raised something."""
        self._raised.update((failure.job_id, failure.attempt) for failure in raised)
        return [*raised, *self._without_exception()]

    def _without_exception(self) -> Iterator[Raised]:
        new = self._ledger.events[self._seen :]
        self._seen += len(new)
        for event in new:
            match event:
                case RetryScheduled() | DeadLettered():
                    error = event.error
                case Quarantined():
                    error = event.terminal_cause
                case LeaseExpired():
                    error = event.terminal_cause or lease_expired(event.attempt)
                case _:
                    continue
            attempt = (event.job_id, event.attempt)
            if self._raised[attempt]:
                self._raised[attempt] -= 1
            else:
                yield Raised(event.job_id, event.attempt, AttemptFailed(error))
