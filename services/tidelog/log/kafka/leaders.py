"""Makes a consumer fetch only from the leaders of its partitions.

From version 11 of the request on, a follower answers too (KIP-392). aiokafka names no epoch in it, so a
consumer would stay with a former leader until its metadata expires. That broker answers late, and can take
the newest offset for out of range.
"""

from __future__ import annotations

import asyncio
from typing import Final

from aiokafka import AIOKafkaConsumer
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.fetch import FetchRequest

from tidelog.log.kafka.client import broker_client
from tidelog.log.kafka.retries import error_code

_VERSION: Final = 10
_REFUSED_SECONDS: Final = 0.05
"""While a leader changes, aiokafka would repeat a refused fetch without any pause."""


class _LeaderFetchRequest(FetchRequest):  # type: ignore[misc] # aiokafka ships no types
    def prepare(self, versions: dict[int, tuple[int, int]]) -> RequestStruct:
        lowest, highest = versions.get(self.API_KEY, (0, 0))
        if lowest <= _VERSION <= highest:
            versions = {self.API_KEY: (lowest, _VERSION)}
        return super().prepare(versions)


def fetch_from_leaders(consumer: AIOKafkaConsumer) -> None:
    """Change a consumer that has no partitions yet."""
    client = broker_client(consumer)
    send = client.send

    async def send_to_leader(node_id: int, request: Request, **options: int) -> Response:
        if not isinstance(request, FetchRequest):
            return await send(node_id, request, **options)
        request.__class__ = _LeaderFetchRequest
        response = await send(node_id, request, **options)
        if error_code(response):
            client.force_metadata_update()  # aiokafka does so after only two of the errors
            if not any(records for _, parts in response.topics for *_, records in parts):
                await asyncio.sleep(_REFUSED_SECONDS)
        return response

    client.send = send_to_leader  # type: ignore[method-assign] # Faust has no BrokerClient
