"""A second broker for the price of a proxy."""

import asyncio
from contextlib import suppress

from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.metadata import MetadataRequest
from tests.log.conformance.cluster import SECONDS

_NODE = 99


class SecondBroker:
    """A proxy of the real broker. While it is listed, responses name it as every leader and coordinator."""

    def __init__(self, real: str) -> None:
        self._real = real.split(":")
        self._tasks = set()
        self.is_listed = self.is_silent = False
        self.port = 0
        self.leads = None
        """The numbers of its partitions, if it does not lead all."""
        self._writers = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.add(asyncio.current_task())
        self._writers.append(writer)
        from_broker, to_broker = await asyncio.open_connection(*self._real)
        await asyncio.gather(self._copy(reader, to_broker), self._copy(from_broker, writer))

    async def disconnect(self) -> None:
        for writer in self._writers:
            writer.close()

    async def until_disconnected(self) -> None:
        await asyncio.wait_for(asyncio.gather(*self._tasks), SECONDS)

    async def _copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await source.read(65_536):
                if not self.is_silent:
                    sink.write(data)
        sink.close()

    async def rewrite(self, request, responding):
        response = await responding
        if isinstance(request, FindCoordinatorRequest) and self.is_listed:
            response.coordinator_id = _NODE
        elif isinstance(request, MetadataRequest) and self.is_listed:
            response.brokers.append((_NODE, "127.0.0.1", self.port, None))
            for *_, partitions in response.topics:
                partitions[:] = [
                    (code, number, _NODE if self.leads is None or number in self.leads else leader, *rest)
                    for code, number, leader, *rest in partitions
                ]
        return response
