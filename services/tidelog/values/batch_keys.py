"""`BatchKeys`: the data keys of recent batches, so that a process need not ask an engine for each member."""

import time
from typing import Final, NamedTuple

from tidelog.values.envelope import Envelope
from tidelog_events.identity import is_generated

_MAX_BATCHES: Final = 10_000
_TRUSTED_SECONDS: Final = 10.0
"""After a purge, another process may give the same id to a batch with another key."""


class BatchKey(NamedTuple):
    """The `envelope` names the data key of a batch, and is None if it has none. It contains no secret."""

    envelope: Envelope | None
    noted_at: float


class BatchKeys:
    """The batches that this process has encrypted or looked up. Any thread may use it."""

    def __init__(self) -> None:
        self._recent: dict[str, BatchKey] = {}
        self._older: dict[str, BatchKey] = {}

    def note(self, batch_id: str, key_id: str | None, data_key: str | None) -> BatchKey:
        """Remember the key of a batch."""
        envelope = None if key_id is None or data_key is None else Envelope.naming(key_id, data_key)
        if len(self._recent) >= _MAX_BATCHES:
            self._older, self._recent = self._recent, {}
        noted = self._recent[batch_id] = BatchKey(envelope, time.monotonic())
        return noted

    def forget(self, batch_id: str) -> None:
        """Drop a batch that was not created, since the job that has its id may have another key."""
        self._recent.pop(batch_id, None)
        self._older.pop(batch_id, None)

    def last(self, batch_id: str) -> BatchKey | None:
        """What was last noted about a batch, however long ago."""
        return self._recent.get(batch_id) or self._older.get(batch_id)

    def trusted(self, batch_id: str) -> BatchKey | None:
        """As `last`, unless the id may belong to another batch by now."""
        if (found := self.last(batch_id)) is None or is_generated(batch_id.partition("/")[2]):
            return found
        return found if time.monotonic() < found.noted_at + _TRUSTED_SECONDS else None
