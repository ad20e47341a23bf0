"""A TCP proxy that loses a connection at a chosen moment."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from urllib.parse import parse_qs, urlsplit, urlunsplit


class Proxy:
    """Passes bytes between clients and a server.

    Attributes:
        dsn: the address of the database through this proxy.
        swallow: a text. Once a client has sent it, the server's next reply is lost, with the connection.
        hides_end: whether clients do not notice that the server has closed a connection.
    """

    def __init__(self, dsn: str, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self._target = urlsplit(dsn)
        self.dsn = ""
        self.swallow: bytes | None = None
        self.hides_end = False

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        host = self._target.hostname or parse_qs(self._target.query)["host"][0]
        port = self._target.port or 5432
        if host.startswith("/"):
            return await asyncio.open_unix_connection(f"{host}/.s.PGSQL.{port}")
        return await asyncio.open_connection(host, port)

    async def _serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        if self._tls is not None:
            await from_client.readexactly(8)  # the request for TLS
            to_client.write(b"S")
            try:
                await to_client.start_tls(self._tls)
            except OSError:  # the client does not trust the certificate
                to_client.transport.abort()
                return
        from_server, to_server = await self._connect()
        is_lost = False

        async def pass_on(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            nonlocal is_lost
            while data := await source.read(65_536):
                if source is from_client and self.swallow is not None and self.swallow in data:
                    is_lost, self.swallow = True, None
                elif source is from_server and is_lost:
                    return
                target.write(data)
                await target.drain()
            if source is from_server and self.hides_end:
                await asyncio.Event().wait()

        directions = [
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
        server = await asyncio.start_server(proxy._serve, "127.0.0.1", 0)
        user = proxy._target.username or "postgres"
        password = f":{proxy._target.password}" if proxy._target.password else ""
        address = f"{user}{password}@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        proxy.dsn = urlunsplit(proxy._target._replace(netloc=address, query=""))
        try:
            yield proxy
        finally:
            server.close()
