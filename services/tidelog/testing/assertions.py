"""The assertions of a harness. Their messages list what was enqueued, or what happened to a job."""

from abc import ABC, abstractmethod
from collections.abc import Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from tidelog.client.building.checking import check_job_id
from tidelog.testing.engine import Ledger
from tidelog.values.codec import ValueCodec
from tidelog.values.rows import StructT
from tidelog_events.instants import format_instant
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_events.spellings import parse_state
from tidelog_events.states import JobState
from tidelog_events.transitions import DeadLettered, Enqueued, JobTransition, RetryScheduled
from tidelog_events.unset_fields import load_complete
from tidelog_events.wire import plain

_MAX_LINES = 20
_MAX_CHARS = 200

T = TypeVar("T")


class Assertions(ABC):
    """The assertions of `Harness`. They decrypt what they compare, return and show."""

    _codec: ValueCodec
    _stored: dict[str, bytes]

    @property
    @abstractmethod
    def _ledger(self) -> Ledger: ...

    def assert_enqueued(
        self,
        wire_name: str | object,
        *,
        queue: str | None = None,
        payload: Mapping[str, Json] | None = None,
        count: int | None = None,
    ) -> list[str]:
        """Assert that jobs were enqueued, whatever their state is now.

        Args:
            wire_name: the type of the jobs, or their handler, or a task of Django.
            queue: the queue of the jobs.
            payload: keys and values that the payload must contain, also in nested objects. It may have more.
            count: how many jobs. At least one by default.

        Returns:
            The ids of the jobs, in the order in which they were enqueued.

        Raises:
            AssertionError: with a list of what was enqueued.
        """
        __tracebackhide__ = True  # pytest shows the test's line, not this one
        wire_name = _wire_name_of(wire_name)
        found = self._find(wire_name, queue, payload)
        if found if count is None else len(found) == count:
            return found
        expected = "at least one job" if count is None else f"{count} job{'s' * (count != 1)}"
        raise AssertionError(
            f"Expected {expected} {_described(wire_name, queue, payload)}; {len(found)} "
            f"{'was' if len(found) == 1 else 'were'} enqueued. {self._all_enqueued(wire_name)}"
        )

    def assert_not_enqueued(
        self,
        wire_name: str | object | None = None,
        *,
        queue: str | None = None,
        payload: Mapping[str, Json] | None = None,
    ) -> None:
        """Assert that no such job was enqueued. Without arguments: no job at all."""
        __tracebackhide__ = True
        wire_name = None if wire_name is None else _wire_name_of(wire_name)
        found = self._find(wire_name, queue, payload)
        if found:
            raise AssertionError(
                f"Expected no job {_described(wire_name, queue, payload)}; there is {found[0]}"
                f"{f' and {len(found) - 1} more' if len(found) > 1 else ''}. {self._all_enqueued(wire_name)}"
            )

    def assert_state(self, job_id: str, state: JobState | str) -> JobRecord:
        """Assert the state of a job, and return the job. A purged job has its last state.

        Raises:
            AssertionError: with the job's history.
        """
        __tracebackhide__ = True
        record = self._ledger.last_known(check_job_id(job_id))
        if record is None:
            raise AssertionError(f"There is no job {job_id}. {self._all_enqueued(None)}")
        if record.state != (expected := parse_state(state)):
            raise AssertionError(
                f"Expected {job_id} to be {expected}; it is {record.state}.\n{self._history(record)}"
            )
        return self._readable(record)

    def assert_output(self, job_id: str, output: Json) -> JobRecord:
        """Assert that a job succeeded with this output, and return the job."""
        __tracebackhide__ = True
        record = self.assert_state(job_id, JobState.SUCCEEDED)
        if record.output_value != output:
            raise AssertionError(
                f"Expected {job_id} to return {_truncated(repr(output))}; "
                f"it returned {_truncated(repr(record.output_value))}."
            )
        return record

    def _loaded(self, row: StructT) -> StructT:
        """Load the large values of a row. The store in memory never loses a value, so this cannot fail."""
        without_keys = ValueCodec(self._codec.data_keys, None, self._codec.large)
        return plain(without_waiting(without_keys.decode(row))[0]) if self._stored else row

    def _readable(self, row: StructT) -> StructT:
        return without_waiting(self._codec.readable(self._loaded(row)))

    def _find(
        self, wire_name: str | None, queue: str | None, payload: Mapping[str, Json] | None
    ) -> list[str]:
        return [
            event.job_id
            for event in self._ledger.enqueued()
            if wire_name in (None, event.wire_name)
            and queue in (None, event.queue)
            and (payload is None or _contains(load_complete(self._readable(event).payload), payload))
        ]

    def _all_enqueued(self, wire_name: str | None) -> str:
        # Jobs with the wire name come first, since the list is truncated and a schedule may have added many.
        events = sorted(self._ledger.enqueued(), key=lambda event: event.wire_name != wire_name)
        lines = [_line(self._readable(event)) for event in events]
        return _list("What was enqueued:", lines) if lines else "Nothing was enqueued."

    def _history(self, record: JobRecord) -> str:
        lines = [
            f"{format_instant(event.at)}  {event.TYPE}, attempt {event.attempt}{_why(event)}"
            for event in self._ledger.history(record.job_id)
        ]
        cause = f"\nIts cause: {_truncated(record.terminal_cause)}" if record.terminal_cause else ""
        return _list(f"Its history ({record.wire_name}, on {record.queue}):", lines) + cause


def _wire_name_of(subject: object) -> str:
    for name in (subject, getattr(subject, "wire_name", None), getattr(subject, "module_path", None)):
        if isinstance(name, str):
            return name
    raise TypeError(f"{subject!r} is not a wire name, a handler or a task")


def _why(event: JobTransition) -> str:
    match event:
        case RetryScheduled() | DeadLettered():
            return f": {_truncated(event.error)}"
        case _:
            return ""


def _contains(value: Json, part: Json | Mapping[str, Json]) -> bool:
    """Whether a JSON value equals `part`, or is an object that contains all of its keys and values."""
    if isinstance(value, dict) and isinstance(part, Mapping):
        return all(key in value and _contains(value[key], wanted) for key, wanted in part.items())
    return value == part


def _described(wire_name: str | None, queue: str | None, payload: Mapping[str, Json] | None) -> str:
    parts = [] if wire_name is None else [f"with wire name {wire_name!r}"]
    parts += [] if queue is None else [f"on queue {queue!r}"]
    parts += [] if payload is None else [f"with {_truncated(repr(dict(payload)))} in its payload"]
    return " ".join(parts) or "at all"


def _line(event: Enqueued) -> str:
    return f"{event.job_id}  {event.wire_name}  {_truncated(event.payload.decode())}"


def _list(headline: str, lines: Iterable[str]) -> str:
    lines = list(lines)
    more = [f"  … and {len(lines) - _MAX_LINES} more"] if len(lines) > _MAX_LINES else []
    return "\n".join([headline, *(f"  {line}" for line in lines[:_MAX_LINES]), *more])


def _truncated(text: str) -> str:
    return text if len(text) <= _MAX_CHARS else f"{text[:_MAX_CHARS]}…"


def without_waiting(decrypting: Coroutine[Any, Any, T]) -> T:
    """The result of a decryption. A store in memory never waits."""
    try:
        while True:
            decrypting.send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
