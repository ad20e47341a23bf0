"""The cursor of one attempt: a value that it saves without a round trip (docs/protocol/steps.md)."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tidelog.handler.atomic import AtCommit
from tidelog.handler.django_connections import connections_in_atomic
from tidelog.handler.readers import ReadCursor
from tidelog.values.typed.hints import PlainJson, UnfitValue
from tidelog_events.jsontext import JsonBytes

_PLAIN: Final = PlainJson()


class Cursor:
    """Holds the newest cursor. A cursor that is saved in Django's `atomic` is sent only after the commit.

    Args:
        text: the cursor of the grant.
        max_bytes: the size limit of its JSON.
        encrypt: gives the form that is stored.
        announce: hands the worker a function that reads the new cursor. Further changes are not announced
            until the worker has called that function.
    """

    def __init__(
        self,
        text: JsonBytes,
        max_bytes: int,
        encrypt: Callable[[JsonBytes], JsonBytes],
        announce: Callable[[ReadCursor], None],
    ) -> None:
        self._text = text
        self.max_bytes = max_bytes
        self._encrypt = encrypt
        self._announce = announce
        self._is_announced = False
        self._saves = self._newest = 0
        self._uncommitted: list[tuple[AtCommit, int, JsonBytes]] = []

    @property
    def value(self) -> Any:
        """The newest cursor that was not rolled back; None if there is none."""
        for commit, number, text in reversed(self._uncommitted):
            if number > self._newest and not commit.is_rolled_back:
                return _PLAIN.decode(text)
        return _PLAIN.decode(self._text)

    @property
    def longest(self) -> JsonBytes:
        """The longest of the cursors that may still be sent."""
        return max((self._text, *(text for _, _, text in self._uncommitted)), key=len)

    def save(self, value: object) -> None:
        """Replace the cursor. Raises `ValueError`."""
        try:
            text = _PLAIN.encode(value)
        except UnfitValue as error:
            raise ValueError(f"The cursor {error}. Only plain JSON values can be saved.") from None
        if len(text) > self.max_bytes:
            raise ValueError(f"The cursor has {len(text)} bytes of JSON; the limit is {self.max_bytes}.")
        self._saves += 1
        if not (connections := connections_in_atomic()):
            self._set(self._saves, text)
            return
        action = partial(self._set, self._saves, text)
        if self._uncommitted and self._uncommitted[-1][0].shares_fate(connections):
            commit = self._uncommitted.pop()[0]  # a loop may save a million cursors in one transaction
            commit.action = action
        else:
            commit = AtCommit(connections, action)
        self._uncommitted.append((commit, self._saves, text))

    def settle(self) -> None:
        """Adopt the cursors that were committed without Django's callbacks, once the handler has ended."""
        for commit, _, _ in self._uncommitted[::-1]:
            commit.settle()

    def _set(self, number: int, text: JsonBytes) -> None:
        if number > self._newest:
            self._newest, self._text = number, text
            if number == self._saves:
                self._uncommitted = []
            if not self._is_announced:
                self._is_announced = True
                self._announce(self._read)

    def _read(self) -> JsonBytes:
        """Give the newest cursor to the worker's thread, and let the next change be announced again."""
        self._is_announced = False  # first, or a change could be missed
        return self._encrypt(self._text)
