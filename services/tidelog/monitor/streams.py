"""Streams of server-sent events, and long polls. Both are limited in number, and need lasting access."""

import asyncio
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Final

from starlette.responses import StreamingResponse

from tidelog.monitor.problems import Problem
from tidelog.monitor.security.gate import visit_of
from tidelog.util.clock import cancel_and_wait, pause
from tidelog.util.web_server import server_is_stopping

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Coroutine, Iterator

    from starlette.requests import Request
    from starlette.types import Message, Receive, Scope, Send

MAX_STREAMS: Final = 400
"""The limit for a process. Each stream takes a file descriptor, of which a process often has 1,024."""
MAX_USER_STREAMS: Final = 200
"""The limit for one user, so that nobody takes all streams. Users who have not signed in count as one."""
STREAM_SECONDS: Final = 300.0
"""How long a stream lasts. The client then connects again."""
MAX_POLL_SECONDS: Final = 50
"""How long a request may wait. Many proxies give up after 60 seconds."""
_CHECK_SECONDS: Final = 2.0
"""The interval between two checks of a stream's access, and the timeout of each."""
_STOP_CHECK_SECONDS: Final = 0.1


class Streams:
    """Counts the open streams of a monitor. Belongs to one event loop.

    Attributes:
        closed: set when the monitor stops. All streams then end.
    """

    def __init__(self) -> None:
        self._open: Counter[str] = Counter()
        self.closed = asyncio.Event()
        self._timer: asyncio.Handle | None = None

    def check_room(self, user: str) -> None:
        """Raise `Problem` unless the user may open another stream."""
        if self._open[user] >= MAX_USER_STREAMS:
            detail = f"{user} has {MAX_USER_STREAMS} open streams, which is the limit for one user."
        elif self._open.total() >= MAX_STREAMS:
            detail = f"This monitor has {MAX_STREAMS} open streams, which is its limit."
        else:
            return
        raise Problem(503, f"{detail} Close some, or start another monitor.", headers={"Retry-After": "10"})

    @contextmanager
    def admit(self, user: str) -> Iterator[None]:
        """Count a stream while it is open. Raises as `check_room`."""
        self.check_room(user)
        self._open[user] += 1
        if self._timer is None:
            self._watch_server()
        try:
            yield
        finally:
            self._open -= Counter({user: 1})
            if not self._open and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _watch_server(self) -> None:
        """A server ends the lifespan only after its last response, so it would wait for the streams."""
        if server_is_stopping():
            self.closed.set()
        self._timer = asyncio.get_running_loop().call_later(_STOP_CHECK_SECONDS, self._watch_server)


class EventStream(StreamingResponse):
    """Server-sent events, until the client leaves, its access changes, or `STREAM_SECONDS` have passed."""

    def __init__(self, request: Request, messages: AsyncGenerator[bytes]) -> None:
        # The header makes proxies pass on each message at once.
        super().__init__(messages, media_type="text/event-stream", headers={"X-Accel-Buffering": "no"})
        self._messages = messages
        self._visit = visit_of(request)
        self._streams: Streams = request.app.state.streams

    async def __call__(self, _scope: Scope, receive: Receive, send: Send) -> None:
        with self._streams.admit(self._visit.access.name):
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            # A task of its own watches the access, because sending blocks while a client does not read.
            await _until_first(
                self._send_messages(send), self._watch_access(), self.listen_for_disconnect(receive)
            )
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(_CHECK_SECONDS):
                    await send(_body(b"", has_more=False))

    async def _send_messages(self, send: Send) -> None:
        try:
            with suppress(OSError):  # some servers report a disconnect this way
                async for message in self._messages:
                    await send(_body(message, has_more=True))
        finally:
            await self._messages.aclose()

    async def _watch_access(self) -> None:
        """Return when the stream must end. A client whose scopes have changed connects again."""
        deadline = time.monotonic() + STREAM_SECONDS
        with suppress(Problem, TimeoutError):
            while True:
                await pause(self._streams.closed, _CHECK_SECONDS)
                if self._streams.closed.is_set() or time.monotonic() > deadline:
                    return
                async with asyncio.timeout(_CHECK_SECONDS):
                    if await self._visit.identify() != self._visit.access:
                        return


async def long_poll(request: Request, wait: Coroutine[None, None, None]) -> None:
    """Let a request wait as a stream would: it is counted, and ends when the client or the monitor leaves.

    Raises:
        Problem: too many streams are open, or the user's access has changed meanwhile.
    """
    visit = visit_of(request)
    streams: Streams = request.app.state.streams
    with closing(wait), streams.admit(visit.access.name):
        await _until_first(wait, streams.closed.wait(), _disconnect(request))
    if await visit.identify() != visit.access:
        raise Problem(401, "Your access has changed meanwhile.", headers={"WWW-Authenticate": "Bearer"})


async def _disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


async def _until_first(*work: Coroutine[None, None, object]) -> None:
    """Run coroutines until one has ended, and raise its error."""
    tasks = [asyncio.create_task(each) for each in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(*tasks)
    for task in done:
        task.result()


def _body(data: bytes, *, has_more: bool) -> Message:
    return {"type": "http.response.body", "body": data, "more_body": has_more}
