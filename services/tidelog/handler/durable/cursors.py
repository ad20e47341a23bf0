"""The cursors of a durable job: that of the job, and those of steps with `own_cursor`.

The engine stores one value. While a step has a cursor, that value is an object whose only key is
`tidelog.cursors`. It has the cursors by the names of their steps, and that of the job under the empty name.
"""

import threading
from functools import partial
from typing import Final, cast

from tidelog.handler.cursor import Cursor
from tidelog.handler.durable.step_port import StepHost
from tidelog.handler.durable.step_records import StepRecords
from tidelog.handler.readers import ReadCursor
from tidelog_events.bounds import MAX_CURSOR_BYTES
from tidelog_events.jsontext import NULL, Json, JsonBytes, dumps, loads
from tidelog_events.replies import Grant
from tidelog_events.steps import StepKind, StepMark

OF_JOB: Final = ""
_KEY: Final = "tidelog.cursors"
_MARKS: Final = frozenset({StepMark.CURSOR, StepMark.CLEARED})
_START: Final = b'{"%s":' % _KEY.encode()


class Cursors:
    """The cursors of one attempt. A step's cursor ends when its value is recorded.

    Attributes:
        saved_by: the step that has left its position in the job's cursor, if that is known.
        cleared_by: the step that has just removed the job's cursor.
    """

    def __init__(self, grant: Grant, host: StepHost, records: StepRecords) -> None:
        self._host, self._records = host, records
        text = grant.cursor or NULL
        self._stored = {OF_JOB: text}
        if text.startswith(_START):
            values = cast("dict[str, dict[str, Json]]", loads(text))[_KEY]
            self._stored = {name: dumps(value) for name, value in values.items()}
        self._cursors: dict[str, Cursor] = {}
        self._readers: dict[str, ReadCursor] = {}
        self._lock = threading.RLock()  # plain steps run side by side
        steps = grant.steps if grant.steps and self._stored.get(OF_JOB, NULL) != NULL else ()
        marks = {step.origin[0]: step.marks or () for step in steps if step.kind is StepKind.STEP}
        last = next((name for name in reversed(marks) if not _MARKS.isdisjoint(marks[name])), "")
        self.saved_by = last if StepMark.CURSOR in marks.get(last, ()) else None
        self.cleared_by: str | None = None

    def of(self, name: str) -> Cursor:
        """The cursor of a step, or that of the job."""
        with self._lock:
            if name not in self._cursors:
                text = self._stored.get(name, NULL)
                self._cursors[name] = Cursor(text, 0, JsonBytes, partial(self._announce, name))
            return self._cursors[name]

    def save(self, name: str, value: object) -> None:
        """Replace a cursor. Raises `ValueError`, for example if all cursors together would be too large."""
        with self._lock:
            cursor, texts = self.of(name), {key: each.longest for key, each in self._cursors.items()}
            others = len(self._joined(self._stored | texts | {name: JsonBytes(b"")}))
            cursor.max_bytes = max(self._records.codec.capacity(MAX_CURSOR_BYTES) - others, len(NULL))
            try:
                cursor.save(value)
            except ValueError as error:
                shared = " The other cursors of the job take the rest, even those of failed steps."
                raise ValueError(f"{error}{shared if others else ''}") from None

    def settle(self) -> None:
        """As `Cursor.settle`."""
        for cursor in list(self._cursors.values()):
            cursor.settle()

    def _announce(self, name: str, read: ReadCursor) -> None:
        self._readers[name] = read
        self._host.cursor_saved(self._read)

    def _read(self) -> JsonBytes:
        texts = {name: read() for name, read in list(self._readers.items())}
        return self._records.codec.encrypt("cursor", self._joined(self._stored | texts))

    def _joined(self, texts: dict[str, JsonBytes]) -> JsonBytes:
        live = {
            name: text for name, text in texts.items() if text != NULL and name not in self._records.steps
        }
        if live.keys() <= {OF_JOB} and not (text := live.get(OF_JOB, NULL)).startswith(_START):
            return text
        return JsonBytes(b"%s{%s}}" % (_START, b",".join(dumps(name) + b":" + live[name] for name in live)))
