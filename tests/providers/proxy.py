"""A TCP proxy for Postgres or a single Kafka broker. It can be far away, be slow, or lose a connection."""

import asyncio
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Any
from urllib.parse import parse_qs, urlsplit, urlunsplit


class Proxy:
    """Passes bytes between clients and a server.

    Attributes:
        dsn: the address of the database through this proxy.
        swallow: a text. Once a client has sent it, the server's next reply is lost, with the connection.
        hides_end: whether clients do not notice that the server has closed a connection.
        delay: the seconds that it adds to each round trip. Connecting takes one, too.
        rate: the bytes per second in each direction, which all connections share.
        downloaded, uploaded: the bytes that the server and the clients have sent.
        round_trips: the length of the longest chain of requests, each sent after the response to the last.
    """

    def __init__(self, dsn: str, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self._target = urlsplit(dsn)
        self.dsn = ""
        self.swallow: bytes | None = None
        self.hides_end = False
        self.delay, self.rate, self.round_trips = 0.0, inf, 0
        self.downloaded = self.uploaded = 0
        self._free_at = [0.0, 0.0]
        self._serving: list[Any] = []
        self._forgotten = 0
        self._resets = asyncio.Event()

    @property
    def connections(self) -> int:
        """How many connections were opened so far."""
        return len(self._serving)

    def forget_connections(self, *, resets: bool) -> None:
        """Lose the open connections at their next request, which gets a reset or else no response."""
        self._forgotten = self.connections
        if resets:
            self._resets.set()

    async def _has_forgotten(self, number: int) -> bool:
        return number <= self._forgotten and await self._resets.wait()

    async def _throttle(self, data: bytes, *, is_request: bool) -> None:
        if self.rate < inf:
            start = max(self._free_at[is_request], time.monotonic())
            self._free_at[is_request] = start + len(data) / self.rate
            await asyncio.sleep(self._free_at[is_request] - time.monotonic())

    def _advertise(self, response: bytes) -> bytes:
        """Let a broker name this proxy as its address."""
        if self._target.scheme != "kafka":
            return response
        real, own = (
            b"127.0.0.1" + (each.port or 0).to_bytes(4) for each in (self._target, urlsplit(self.dsn))
        )
        return response.replace(real, own)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host = self._target.hostname or parse_qs(self._target.query)["host"][0]
        port = self._target.port or 5432
        if host.startswith("/"):
            return await asyncio.open_unix_connection(f"{host}/.s.PGSQL.{port}")
        return await asyncio.open_connection(host, port)

    async def _serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        self._serving.append(asyncio.current_task())
        number = self.connections
        if self._tls is not None:
            await from_client.readexactly(8)  # the request for TLS
            to_client.write(b"S")
            try:
                await to_client.start_tls(self._tls)
            except OSError:  # the client does not trust the certificate
                to_client.transport.abort()
                return
        depth, cost = 0, 2  # the first response also pays for connecting
        from_server, to_server = await self._connect()
        is_lost, responses = False, asyncio.Queue[tuple[float, int, bytes]]()

        async def deliver() -> None:
            while True:
                due, trips, data = await responses.get()
                await asyncio.sleep(due - time.monotonic())
                self.round_trips = max(self.round_trips, trips)
                to_client.write(data)
                await to_client.drain()
                responses.task_done()

        async def pass_on(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            nonlocal is_lost, depth, cost
            while data := await source.read(65_536 if self.rate == inf else 8_192):
                if source is from_client and self.swallow is not None and self.swallow in data:
                    is_lost, self.swallow = True, None
                elif is_lost if source is from_server else await self._has_forgotten(number):
                    return
                await self._throttle(data, is_request=source is from_client)
                if source is from_server:
                    responses.put_nowait((time.monotonic() + cost * self.delay, depth, self._advertise(data)))
                    self.downloaded += len(data)
                    cost = 1
                    continue
                depth = self.round_trips + cost
                self.uploaded += len(data)
                target.write(data)
                await target.drain()
            if source is from_server:
                await responses.join()
            if source is from_server and self.hides_end:
                await asyncio.Event().wait()

        directions = [
            asyncio.create_task(deliver()),
            asyncio.create_task(pass_on(from_client, to_server)),
            asyncio.create_task(pass_on(from_server, to_client)),
        ]
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for direction in directions:
                direction.cancel()
            await asyncio.gather(*directions, return_exceptions=True)
            for writer in (to_server, to_client):
                with suppress(OSError):
                    writer.close()
                    await writer.wait_closed()

    @classmethod
    @asynccontextmanager
    async def running(cls, dsn: str, tls: ssl.SSLContext | None = None) -> AsyncIterator[Proxy]:
        """Run a proxy for a server, and close it with its connections."""
        proxy = cls(dsn, tls)
        server = await asyncio.start_server(proxy._serve, "127.0.0.1", 0, limit=16_384)
        # With large buffers, a sender would not notice the rate.
        server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        server.sockets[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
        user = proxy._target.username or "postgres"
        password = f":{proxy._target.password}" if proxy._target.password else ""
        login = "" if proxy._target.scheme == "kafka" else f"{user}{password}@"
        address = f"{login}127.0.0.1:{server.sockets[0].getsockname()[1]}"
        proxy.dsn = urlunsplit(proxy._target._replace(netloc=address, query=""))
        try:
            yield proxy
        finally:
            server.close()
            proxy._resets.set()
            if proxy._serving:  # their clients have just closed them
                await asyncio.wait(proxy._serving, timeout=1)


class Link(Proxy):
    """The network of one host. While it is down, bytes wait, and no connection is closed.

    Attributes:
        passes_requests: while it is cleared, only responses pass.
        fails_at: the link goes down once, when the host sends bytes for which this is true.
        is_delivered: whether those bytes still arrive.
    """

    def __init__(self, dsn: str, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(dsn, tls)
        self.is_up, self.passes_requests, self.has_failed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.fails_at: Callable[[bytes], bool] = lambda _: False
        self.is_delivered = True
        self.restore()

    def restore(self) -> None:
        self.is_up.set()
        self.passes_requests.set()

    async def _throttle(self, data: bytes, *, is_request: bool) -> None:
        if is_request and not self.has_failed.is_set() and self.fails_at(data):
            self.is_up.clear()
            self.has_failed.set()
            if self.is_delivered:
                return
        await self.is_up.wait()
        if is_request:
            await self.passes_requests.wait()
