"""Notices when a member has lost contact with its consumer group, which aiokafka does not tell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from math import inf
from typing import Final

from aiokafka import AIOKafkaConsumer
from aiokafka.errors import RebalanceInProgressError, UnknownMemberIdError
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.group import HeartbeatRequest

from tidelog.log.kafka.patches.lifecycle import broker_client
from tidelog.log.kafka.patches.retries import error_code

_ACCEPTED: Final = (0, RebalanceInProgressError.errno)


class GroupContact:
    """Follows the responses of a group's coordinator, on the consumer's event loop.

    Args:
        session: for how many seconds the coordinator keeps a silent member.
        on_renewal: gets the monotonic time until which the member's session is sure to last.
        on_back: gets True when the coordinator responds after a loss of contact, and False a session later.
    """

    def __init__(
        self, session: float, on_renewal: Callable[[float], None], on_back: Callable[[bool], None]
    ) -> None:
        self._session, self._on_renewal, self._on_back = session, on_renewal, on_back
        self._until = -inf
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, consumer: AIOKafkaConsumer) -> None:
        """Look at all further responses to a consumer."""
        client = broker_client(consumer)
        send = client.send

        async def send_and_note(node_id: int, request: Request, **options: int) -> Response:
            sent_at = time.monotonic()
            response = await send(node_id, request, **options)
            code, is_heartbeat = error_code(response), isinstance(request, HeartbeatRequest)
            if code == UnknownMemberIdError.errno:
                self._on_renewal(self.renew(-inf))
                self._note_return()
            elif is_heartbeat and time.monotonic() > self._until:
                self._note_return()
            if is_heartbeat and code in _ACCEPTED:
                self._on_renewal(self.renew(sent_at))
            return response

        client.send = send_and_note  # type: ignore[method-assign] # aiokafka has no hook for responses

    def renew(self, at: float) -> float:
        """Note when the coordinator has accepted the member. Returns the session's end."""
        self._until = at + self._session
        return self._until

    def _note_return(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._on_back(True)
        self._timer = asyncio.get_running_loop().call_later(self._session, self._on_back, False)
