"""Erases data keys. It is no command: engines do not know of them."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Annotated

from fastapi import Query, Request
from starlette.responses import Response

from tidelog.client.building.checking import check_data_key
from tidelog.encryption import cipher
from tidelog.encryption.envelope import MAX_DATA_KEY_CHARS
from tidelog.monitor.api.common import V1, connections_of, json_response, permitted, returns
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import Access, Scope

_logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Erased:
    """The data key that was deleted."""

    data_key: str


@V1.post("/erase", operation_id="erase", responses=returns(Erased))
async def erase(
    request: Request,
    data_key: Annotated[str, Query(min_length=1, max_length=MAX_DATA_KEY_CHARS)],
    access: Access = permitted(Scope.ERASE),
) -> Response:
    """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone."""
    connections = connections_of(request)
    if not await cipher.erase(
        connections.key_store, connections.cipher, check_data_key(data_key), access.actor
    ):
        raise Problem(
            404, f"There is no data key {data_key!r}, or it is erased already. The erasure is recorded."
        )
    _logger.info("%s erased the data key %r.", access.actor, data_key)
    return json_response(Erased(data_key))
