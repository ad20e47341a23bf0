"""`ClientThread`: the client behind `App.sync_client()`, in a background thread of each process."""

import asyncio
import atexit
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

from tidelog.client.waiting import GRACE_SECONDS, Promise
from tidelog.log.port import LogUnavailable
from tidelog.util.threads import fulfil, start_native_thread

if TYPE_CHECKING:
    from tidelog.client.client import Client

_logger = logging.getLogger(__name__)

_CLOSE_SECONDS: Final = 10.0

OpenClient: TypeAlias = Callable[[], AbstractAsyncContextManager["Client"]]


class ClientThread:
    """A client in a thread with its own event loop, for all synchronous code of this process.

    A forked process has no such thread, and starts its own. A fork is detected by the process id, because
    uWSGI forks without Python's hooks. There is no lock: a fork could copy it locked, and under gevent a
    native one would stop the greenlet that holds it. For the same reasons it does not use `LoopThread`, whose
    thread gevent would turn into a greenlet, and whose futures have locks.
    """

    def __init__(self, open_client: OpenClient) -> None:
        self._open_client = open_client
        self._sessions: dict[int, _Session] = {}

    def client(self, timeout: float) -> Client:
        """The client. The first call opens it, and raises what `App.client` raises.

        Raises:
            LogUnavailable: it is not open after `timeout` seconds. It continues to connect.
        """
        session = self._sessions.get(os.getpid()) or self._start()
        if not session.opened.wait(timeout + GRACE_SECONDS):
            raise LogUnavailable(
                f"The client could not connect to the log within {timeout:g} s. Nothing was sent. Check the "
                "connection with `tidelog doctor`."
            )
        return session.opened.result()

    def close(self) -> None:
        """Close the client, if this process has opened it."""
        session = self._sessions.pop(os.getpid(), None)
        if session is not None:
            session.close()

    def _start(self) -> _Session:
        pid = os.getpid()
        for other in self._sessions.copy().keys() - {pid}:
            _inherited.append(self._sessions.pop(other, None))
        new = _Session(self._open_client, on_end=lambda: self._forget(pid, new))
        session = self._sessions.setdefault(pid, new)
        if session is new:
            try:
                start_native_thread(new.run, "tidelog-client")
            except BaseException:
                self._forget(pid, new)
                raise
        return session

    def _forget(self, pid: int, session: _Session) -> None:
        if self._sessions.get(pid) is session:
            self._sessions.pop(pid, None)


_inherited: Final[list[_Session | None]] = []
"""The sessions of parent processes. If they were collected, they would close sockets that are shared."""


class _Session:
    """One client, from its first call until it is closed.

    Attributes:
        opened: the client, or why it could not be opened.
    """

    def __init__(self, open_client: OpenClient, *, on_end: Callable[[], None]) -> None:
        self.opened: Promise[Client] = Promise()
        self._open_client = open_client
        self._on_end = on_end
        self._pid = os.getpid()
        self._ended: Promise[None] = Promise()
        self._is_closing = False
        self._wake: Callable[[], object] = lambda: None

    def run(self) -> None:
        """Open the client, and keep it open until `close`."""
        try:
            asyncio.run(self._serve())
        except BaseException as error:
            if self.opened.is_set:
                _logger.debug("Closing the client failed.", exc_info=error)
            else:
                self._on_end()  # first, so that a caller who tries again gets a new session
                self.opened.set(_raiser(error))
        finally:
            self._on_end()
            atexit.unregister(self.close)
            self._ended.set(lambda: None)

    def close(self) -> None:
        """Close the client, and wait a few seconds for that."""
        if self._pid == os.getpid():
            self._is_closing = True
            with suppress(RuntimeError):  # the loop is closed
                self._wake()
            self._ended.wait(_CLOSE_SECONDS)

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(_DaemonExecutor())
        closing = asyncio.Event()
        self._wake = lambda: loop.call_soon_threadsafe(closing.set)
        async with self._open_client() as client:
            atexit.register(self.close)  # only now, so that it runs before the embedded Postgres is released
            self.opened.set(lambda: client)
            if not self._is_closing:
                await closing.wait()


class _DaemonExecutor(ThreadPoolExecutor):
    """Runs the few blocking calls of a client, such as name lookups, each in a thread that nobody joins.

    Python joins the threads of a pool at exit. After a fork without its hooks, that would never end.
    """

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        run = partial(fulfil, future, partial(fn, *args, **kwargs))
        threading.Thread(target=run, name="tidelog-client-call", daemon=True).start()
        return future


def _raiser(error: BaseException) -> Callable[[], NoReturn]:
    def fail() -> NoReturn:
        raise error

    return fail
