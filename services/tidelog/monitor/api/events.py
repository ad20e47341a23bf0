"""The events of the log as server-sent events."""

import asyncio
import re
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Final

from fastapi import Header, Query, Request
from starlette.responses import StreamingResponse

from tidelog.client.building.checking import check_queue
from tidelog.log.port import LogError, TopicPartition
from tidelog.monitor.api.common import PATH_PATTERNS, V1, Viewer, connections_of
from tidelog.monitor.api.feed import Event, Feeds
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import Access
from tidelog.monitor.streams import EventStream
from tidelog_events.identity import partition_of

_KEEP_ALIVE_SECONDS: Final = 15.0
_POSITIONS: Final = r"^\d{1,5}-\d{1,18}(,\d{1,5}-\d{1,18})*$"


@V1.get(
    "/events",
    operation_id="events",
    responses={200: {"description": "The events.", "content": {"text/event-stream": {}}}},
)
async def events(
    request: Request,
    access: Viewer,
    queue: Annotated[str | None, Query(pattern=PATH_PATTERNS["queue"])] = None,
    type: Annotated[list[str] | None, Query(description="Only events of these types.")] = None,  # noqa: A002
    last_event_id: Annotated[
        str | None, Header(max_length=100_000, description="Continue after this event.")
    ] = None,
) -> StreamingResponse:
    """The events of the log as server-sent events, from now on or after `Last-Event-ID`.

    Each is an event of the contract. Events of one queue come in order. Payloads, outputs and failure
    details need the scope `sensitive`. The stream ends after five minutes: connect again with the last id, as
    browsers do by themselves.
    """
    request.app.state.streams.check_room(access.name)
    given, connections = _read_positions(last_event_id), connections_of(request)
    log, topic = await connections.log(), connections.settings.topics.transitions
    count = await log.partitions(topic)
    partitions = range(count) if queue is None else [partition_of(check_queue(queue), count)]
    positions: dict[TopicPartition, int] = {}
    for partition in partitions:
        source = TopicPartition(topic, partition)
        positions[source] = end = await log.end_offset(source)
        if partition in given:
            positions[source] = min(max(given[partition], await log.start_offset(source)), end)
    stream = _Stream(positions, access, queue, frozenset(type or ()))
    return EventStream(request, stream.messages(request.app.state.feeds))


def _read_positions(text: str | None) -> dict[int, int]:
    """The next offset of each partition in an id. Events of several partitions have no common order."""
    if not text:
        return {}
    if re.fullmatch(_POSITIONS, text, re.ASCII) is None:
        raise Problem(422, "The header Last-Event-ID must be the id of an event of this stream.")
    return {
        int(partition): int(offset) for partition, offset in (part.split("-") for part in text.split(","))
    }


@dataclass(slots=True)
class _Stream:
    """The position of a client in each partition, and the events that it has asked for."""

    positions: dict[TopicPartition, int]
    access: Access
    queue: str | None
    types: frozenset[str]

    async def messages(self, feeds: Feeds) -> AsyncGenerator[bytes]:
        """The messages of the stream. If the log fails or retention was faster, the client connects again."""
        with feeds.share() as feed, suppress(LogError):
            yield self._message(None)
            sent = time.monotonic()
            while True:
                changed, before = feed.changed, dict(self.positions)
                for source, offset in before.items():
                    events, end = await feed.read(source, offset)
                    selected = []
                    for event in filter(self._is_wanted, events):
                        self.positions[source] = event.offset + 1
                        selected.append(self._message(event.shown_to(self.access)))
                    self.positions[source] = end
                    if selected:
                        yield b"".join(selected)
                        sent = time.monotonic()
                if time.monotonic() - sent > _KEEP_ALIVE_SECONDS:
                    yield self._message(None)
                    sent = time.monotonic()
                await (changed.wait() if self.positions == before else asyncio.sleep(0))

    def _is_wanted(self, event: Event) -> bool:
        is_of_type = event.type in self.types if self.types else event.queue is not None
        return is_of_type and self.queue in {None, event.queue}

    def _message(self, document: bytes | None) -> bytes:
        """An event with the position after it. Without an event, clients only remember the position."""
        position = ",".join(f"{source.partition}-{offset}" for source, offset in self.positions.items())
        data = b"" if document is None else b"data: " + document + b"\n"
        return f"id: {position}\n".encode() + data + b"\n"
