"""Live updates: renders pages again when Postgres has changed, and sends them to open browser tabs.

A page that several people look at is rendered once for all of them.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from tidelog.client.freshness import Writes
from tidelog.monitor.connections import Connections
from tidelog.util.clock import cancel_and_wait, pause, unless_stopped
from tidelog_events.errors import TidelogError

_logger = logging.getLogger("tidelog.monitor.live")

POLL_SECONDS: Final = 0.5
"""How often one task asks Postgres whether anything has changed."""
_LAG_SECONDS: Final = 5.0
"""How often it asks the log how far Postgres is behind."""
IDLE_SECONDS: Final = 10.0
"""Pages are rendered this often even if nothing has changed, because jobs become due as time passes."""
_SLOW_SECONDS: Final = 4.0
"""A page that takes longer to render says that it is out of date. A query may take two seconds."""
_REST_FACTOR: Final = 4
"""If the last two renderings took t seconds or more, the next one begins at least 4 t later, to spare
Postgres. A single slow one usually means that the process was busy with something else."""
_MAX_TABS: Final = 4
"""The most streams of a session. Browsers allow six connections to a host, and the next page needs one."""


@dataclass(slots=True)
class _Fragment:
    """The newest version of a page's live part, or why there is none."""

    users: int = 0
    html: str = ""
    error: str | None = None
    version: int = -1
    rendered_at: float = 0.0
    took: float = inf
    rest: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Live:
    """The live pages of a monitor. Belongs to one event loop."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._fragments: dict[Hashable, _Fragment] = {}
        self._streams: dict[str, list[asyncio.Event]] = {}
        self._version = 0
        self._changed = asyncio.Event()
        self._poll: asyncio.Task[None] | None = None
        self._behind = 0

    async def stream(
        self,
        key: Hashable,
        owner: str,
        render: Callable[[], Awaitable[str]],
        finish: Callable[[str], str],
        *,
        interval: float,
    ) -> AsyncGenerator[bytes]:
        """Server-sent events with a page's live part, whenever it has changed.

        Args:
            key: identifies everything that the part depends on, permissions included.
            owner: the session. Its oldest stream ends if there are too many.
            render: renders the part.
            finish: inserts the session's CSRF token.
            interval: the minimum number of seconds between two versions.
        """
        end = asyncio.Event()
        own = self._streams.setdefault(owner, [])
        own.append(end)
        for oldest in own[:-_MAX_TABS]:
            oldest.set()
        fragment = self._fragments.setdefault(key, _Fragment())
        fragment.users += 1
        if self._poll is None:
            self._poll = asyncio.create_task(self._watch())
        sent, behind = None, None  # so the lag is sent first: a hidden tab may show an old one
        try:
            while not end.is_set():
                updating = asyncio.create_task(self._update(fragment, render, interval))
                try:
                    if await _is_slow(updating):
                        yield event("Postgres or the log does not respond.", name="unavailable")
                        sent = None
                    await updating
                finally:
                    await cancel_and_wait(updating)
                version, html, error = fragment.version, fragment.html, fragment.error
                if behind != self._behind:
                    behind = self._behind
                    yield event(f"{behind} s behind" if behind else "", name="behind")
                if error is not None:  # the page keeps what it shows, and says that it is old
                    yield event(error, name="unavailable")
                    sent = None
                else:
                    yield b": nothing new\n\n" if html == sent else event(finish(html))
                    sent = html
                await self._wait(end, version, interval)
            # htmx ignores `retry` in a message without data or a name
            yield b"retry: 4000\n" + event("", name="replaced")
        finally:
            own.remove(end)
            fragment.users -= 1
            if not own:
                del self._streams[owner]
            if not fragment.users:
                self._fragments.pop(key, None)
            if not self._fragments and self._poll is not None:
                self._poll.cancel()
                self._poll = None

    async def _update(
        self, fragment: _Fragment, render: Callable[[], Awaitable[str]], interval: float
    ) -> None:
        """Render the part again if it is old."""
        async with fragment.lock:
            began, version = time.monotonic(), self._version
            min_age = interval if fragment.version != version else IDLE_SECONDS
            if began - fragment.rendered_at < max(min_age, fragment.rest):
                return
            try:
                fragment.html, fragment.error = await render(), None
            except TidelogError as error:
                fragment.error = str(error)
            fragment.version = version  # set last: if this tab closes while rendering, another must render
            fragment.rendered_at = time.monotonic()
            took = fragment.rendered_at - began
            fragment.rest, fragment.took = _REST_FACTOR * min(took, fragment.took), took

    async def _wait(self, end: asyncio.Event, version: int, interval: float) -> None:
        """Wait for the interval, and then for a change, at most `IDLE_SECONDS`."""
        await pause(end, interval)
        if version == self._version and not end.is_set():
            await unless_stopped(end, pause(self._changed, IDLE_SECONDS))

    async def _watch(self) -> None:
        """Increase the version whenever Postgres has processed events, or the problems have changed."""
        seen: object = None
        asked_at = 0.0
        while True:
            # If Postgres is frozen, the pages try to render, and so tell their users.
            alarm = asyncio.get_running_loop().call_later(_SLOW_SECONDS, self._announce_change)
            try:
                projection = await self._connections.tables(Writes.NONE)
                positions = await projection.positions()
                if time.monotonic() - asked_at > _LAG_SECONDS:
                    self._behind = await self._connections.seconds_behind()
                    asked_at = time.monotonic()
                now: object = positions, self._behind, self._connections.problems()
            except TidelogError as error:
                now = type(error)
            finally:
                alarm.cancel()
            if now != seen:
                seen = now
                self._announce_change()
            await asyncio.sleep(POLL_SECONDS)

    def _announce_change(self) -> None:
        self._version += 1
        self._changed.set()
        self._changed = asyncio.Event()


async def _is_slow(task: asyncio.Task[None]) -> bool:
    done, _ = await asyncio.wait([task], timeout=_SLOW_SECONDS)
    return not done


def event(data: str, *, name: str | None = None) -> bytes:
    """A server-sent event. One without a name replaces the live part; the others are for `monitor.js`."""
    lines = [f"event: {name}"] if name else []
    lines += [f"data: {line}" for line in data.splitlines() or [""]]
    return ("\n".join(lines) + "\n\n").encode()
