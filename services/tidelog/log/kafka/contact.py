"""Notices when a member has lost contact with its consumer group, which aiokafka does not tell."""

import asyncio
import time
from collections.abc import Callable
from math import inf
from typing import Final

from aiokafka import AIOKafkaConsumer
from aiokafka.errors import RebalanceInProgressError, UnknownMemberIdError
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.commit import OffsetCommitRequest
from aiokafka.protocol.group import HeartbeatRequest, SyncGroupRequest

from tidelog.log.kafka.patches.lifecycle import broker_client
from tidelog.log.kafka.patches.retries import error_code

_ACCEPTED: Final = (0, RebalanceInProgressError.errno)


class GroupContact:
    """Follows the responses to a group's member, on the consumer's event loop.

    Args:
        session: for how many seconds the coordinator keeps a silent member.
        on_renewal: gets each new `session_end`, except that of a rebalance, which holds only together with
            the new assignment.
        on_back: gets True at the first response after a loss of contact, and False a session later.

    Attributes:
        session_end: the monotonic time until which the member's session is sure to last.
    """

    def __init__(
        self, session: float, on_renewal: Callable[[float], None], on_back: Callable[[bool], None]
    ) -> None:
        self._session, self._on_renewal, self._on_back = session, on_renewal, on_back
        self.session_end, self._heard_at = -inf, inf
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, consumer: AIOKafkaConsumer) -> None:
        """Look at all further responses to a consumer."""
        client = broker_client(consumer)
        send = client.send

        async def send_and_note(node_id: int, request: Request, **options: int) -> Response:
            sent_at = time.monotonic()
            response = await send(node_id, request, **options)
            self._note_response(request, response, sent_at)
            return response

        client.send = send_and_note  # type: ignore[method-assign] # aiokafka has no hook for responses

    def _note_response(self, request: Request, response: Response, sent_at: float) -> None:
        """A renewal counts from the request, because an outage may have held up the response."""
        now, code = time.monotonic(), _group_error(request, response)
        is_heartbeat, is_unknown = isinstance(request, HeartbeatRequest), code == UnknownMemberIdError.errno
        # A rebalance has no heartbeats, and may be long. But the consumer still reloads its metadata.
        was_silent, self._heard_at = now - self._heard_at > self._session, now
        if is_unknown or was_silent or (is_heartbeat and now > self.session_end):
            self._note_return()
        if is_unknown or (is_heartbeat and code in _ACCEPTED):
            self.session_end = -inf if is_unknown else sent_at + self._session
            self._on_renewal(self.session_end)
        elif isinstance(request, SyncGroupRequest) and not code:
            self.session_end = sent_at + self._session

    def _note_return(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._on_back(True)
        self._timer = asyncio.get_running_loop().call_later(self._session, self._on_back, False)


def _group_error(request: Request, response: Response) -> int:
    """As `error_code`. A coordinator refuses a commit for each partition, and not as a whole."""
    if isinstance(request, OffsetCommitRequest):
        return next((code for _, parts in response.topics for _, code in parts if code), 0)
    return error_code(response)
