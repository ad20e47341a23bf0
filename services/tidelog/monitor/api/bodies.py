"""Parses the JSON bodies of requests, with bounded memory and time.

Parsed JSON takes up to 50 times the memory of its text. So only one command is parsed at a time, and only if
its text shows that it is small enough.
"""

import re
from functools import cache
from typing import TYPE_CHECKING, Final

import msgspec

from tidelog.client.errors import MAX_ATOMIC_JOBS
from tidelog.log.port import MAX_RECORD_BYTES
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.limits import read_body
from tidelog_events.bounds import MAX_JSON_DEPTH, MAX_PAYLOAD_BYTES
from tidelog_events.jsontext import Json, NotJson, loads
from tidelog_events.replies import Result

if TYPE_CHECKING:
    from starlette.requests import Request

MAX_COMMAND_BYTES: Final = MAX_RECORD_BYTES
MAX_PUNCTUATION: Final = 100_000
"""The most brackets, commas and quotes in a command, to bound its values. No valid payload has more."""
_ARRAY: Final = re.compile(rb"\s*+\[")
_ABSENT: Final = msgspec.Raw()


async def json_text(request: Request, max_bytes: int = MAX_COMMAND_BYTES) -> bytes:
    """The body, not yet parsed. Raises `Problem` if it is too large, or of another media type."""
    text = await read_body(request, max_bytes)
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if text and media_type != "application/json":
        raise Problem(415, "The body must be application/json.")
    return text


async def json_body(request: Request) -> Json:
    """The body as the JSON of one command. None without a body."""
    return parse(await json_text(request))


def check_size(text: bytes) -> None:
    """Raise `Problem` if the JSON of one command is too large to be parsed."""
    if len(text) > MAX_COMMAND_BYTES:
        excess = f"{MAX_COMMAND_BYTES:,} bytes"
    elif len(text) - len(text.translate(None, b'[]{},"')) > MAX_PUNCTUATION:
        excess = f"{MAX_PUNCTUATION:,} brackets, commas and quotes"
    else:
        return
    raise Problem(
        413,
        f"A command has more than {excess}. The log takes payloads of {MAX_PAYLOAD_BYTES:,} bytes.",
        result=Result.PAYLOAD_TOO_LARGE,
    )


def parse(text: bytes) -> Json:
    """The JSON of one command, with integers of any size. None for an empty body. Raises `Problem`."""
    check_size(text)
    try:
        return loads(text) if text else None
    except NotJson as error:
        raise Problem(400, f"The body is {error}.") from None


def split_array(text: bytes) -> list[bytes] | None:
    """The text of each item of an array. None if the text is not an array. Raises `Problem`."""
    if _ARRAY.match(text) is None:
        return None
    try:
        found = msgspec.structs.astuple(_first_items().decode(text))
    except msgspec.DecodeError as error:
        raise Problem(400, f"The body is not JSON: {error}.") from None
    except RecursionError:
        raise Problem(422, f"The body has more than {MAX_JSON_DEPTH} levels of nesting.") from None
    if found[-1] is not _ABSENT:
        raise Problem(413, f"The array has more than {MAX_ATOMIC_JOBS:,} jobs. Split it.")
    return [bytes(item) for item in found if item is not _ABSENT]


@cache
def _first_items() -> msgspec.json.Decoder[msgspec.Struct]:
    """A decoder that reads at most one item more than an atomic batch allows.

    It decodes the array as a struct, which skips further items. A list would allocate them all.
    """
    fields = [(f"item{number}", msgspec.Raw, _ABSENT) for number in range(MAX_ATOMIC_JOBS + 1)]
    return msgspec.json.Decoder(msgspec.defstruct("FirstItems", fields, array_like=True))
