"""The cursor and the ending of an attempt whose handler takes no `StrictContext`."""

from functools import partial
from typing import NoReturn

from tidelog.handler.cursor import Cursor
from tidelog.handler.durable.step_port import StepHost
from tidelog_events.bounds import MAX_CURSOR_BYTES
from tidelog_events.jsontext import NULL
from tidelog_events.replies import Grant


class Stepless:
    """The `StepModel` of a `JobContext`. Most attempts never need it, so it is created at its first use."""

    def __init__(self, grant: Grant, host: StepHost) -> None:
        self._ending: BaseException | None = None
        self.warn_once = host.warn_once
        max_bytes = host.codec.capacity(MAX_CURSOR_BYTES)
        encrypt = partial(host.codec.encrypt, "cursor")
        self.cursor = Cursor(grant.cursor or NULL, max_bytes, encrypt, host.cursor_saved)

    def save_cursor(self, value: object) -> None:
        """Replace the cursor. Raises `ValueError`."""
        self.cursor.save(value)

    def refuse_in_step(self, what: str) -> None:
        """Refuse nothing, since no step can be running."""

    def end_with(self, ending: BaseException) -> NoReturn:
        """End the attempt with this exception, even if the handler catches it. The first ending counts."""
        if self._ending is None:
            self._ending = ending
        raise self._ending from None

    async def finish(self, error: BaseException | None) -> None:
        """The handler has returned or raised `error`. Raises the ending, if there is one."""
        self.finish_blocking(error)

    def finish_blocking(self, _: BaseException | None, /) -> None:
        """As `finish`, in the handler's thread."""
        self.cursor.settle()
        if self._ending is not None:
            raise self._ending
