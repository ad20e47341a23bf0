"""The standard output and error of a role: each line appears at once, or is dropped if it cannot be written.

A full disk or a closed pipe would otherwise raise in each handler that prints. Other commands leave their
streams alone, because their output is their result.
"""

import logging
import sys
import threading
from contextlib import suppress
from io import BufferedWriter, FileIO, TextIOWrapper
from typing import Final

_logger: Final = logging.getLogger("tidelog.cli")


def set_up_role_output() -> None:
    """Change both streams in place, because log handlers and the application may already refer to them."""
    for name, stream in (("standard output", sys.__stdout__), ("standard error", sys.__stderr__)):
        if stream is not None and not stream.closed:
            buffer = stream.buffer
            file = buffer.raw if isinstance(buffer, BufferedWriter) else buffer  # as with PYTHONUNBUFFERED
            if isinstance(file, FileIO):
                vars(file)["write"] = _LossyWriter(name, file).write
    if isinstance(sys.stdout, TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


class _LossyWriter:
    """Reports dropped bytes as written, so that no buffer keeps them for the next line or for the exit."""

    def __init__(self, name: str, file: FileIO) -> None:
        self._name = name
        self._file = file
        self._has_warned = False

    def write(self, data: bytes | memoryview, /) -> int:
        try:
            written: int | None = FileIO.write(self._file, data)
        except OSError as error:
            self._warn_once(str(error))
        else:
            if written is not None:
                return written
            self._warn_once("it is full, and in non-blocking mode")
        return memoryview(data).nbytes

    def _warn_once(self, reason: str) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        message = "This process drops its %s whenever it cannot write it: %s."
        # The caller holds the lock of the stream, which a log handler may need.
        warning = threading.Thread(target=_logger.warning, args=(message, self._name, reason), daemon=False)
        with suppress(RuntimeError):  # the process exits, or may have no more threads
            warning.start()
