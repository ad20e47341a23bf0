"""The reference of the HTTP API, from its OpenAPI document and the constants of its limits."""

from collections.abc import Iterator
from typing import Final

from fastapi import FastAPI

from tidelog.client.errors import MAX_ATOMIC_JOBS
from tidelog.client.lists.job_query import _MAX_TAG_TEXT
from tidelog.monitor.api import V1
from tidelog.monitor.api.bodies import MAX_COMMAND_BYTES, MAX_PUNCTUATION
from tidelog.monitor.api.common import _MAX_EMPTY_BYTES
from tidelog.monitor.api.lists import _MAX_TAGS
from tidelog.monitor.security import limits
from tidelog.monitor.security.limits import _BODY_SECONDS, _MAX_FAILURES
from tidelog.monitor.serving import _MAX_HEAD_BYTES
from tidelog.monitor.streams import MAX_STREAMS, MAX_USER_STREAMS

_HEAD: Final = """\
# HTTP routes and limits

[HTTP API and MCP](../how-to/http-api.md#rules-and-limits) has the rules. This page is generated.

## Routes

All paths are below `/api/v1`, and `/api/v1/openapi.json` describes their parameters and responses.

| method | path | what it does or returns |
|---|---|---|
"""
_LIMITS: Final = f"""
## Limits

| what | limit | status |
|---|---|---|
| URL | {limits.MAX_URL_BYTES:,} bytes, {limits.MAX_FIELDS:,} parameters | 414 |
| headers | {limits.MAX_HEADER_BYTES:,} bytes | 431 |
| filter `tag` | {_MAX_TAG_TEXT:,} characters; {_MAX_TAGS:,} labels and pairs in all | 422 |
| form | {limits.MAX_FORM_BYTES:,} bytes, {limits.MAX_FIELDS:,} fields | 413 |
| body of an operation that takes none | {_MAX_EMPTY_BYTES:,} bytes | 413 |
| one command, or a request to `/mcp` | {MAX_COMMAND_BYTES:,} bytes; \
{MAX_PUNCTUATION:,} brackets, commas and quotes | 413 |
| array of jobs | {limits.MAX_BODY_BYTES / 2**20:g} MiB, {MAX_ATOMIC_JOBS:,} jobs | 413 |
| time to send a body | {_BODY_SECONDS:g} s | 408 |
| wrong tokens | {_MAX_FAILURES} a minute from one address | 429 |
| open streams (`/api/v1/events`, live pages and requests with `wait`) | {MAX_STREAMS} in a process, \
{MAX_USER_STREAMS} of one user or token | 503 |

A request whose URL and headers together exceed {_MAX_HEAD_BYTES / 2**10:g} KiB gets a bare response with \
status 400, which does not say which limit was exceeded.
"""


def http_page() -> str:
    """Return a row for each operation and for each limit."""
    return _HEAD + "".join(_routes()) + _LIMITS


def _routes() -> Iterator[str]:
    app = FastAPI()  # `monitor_app` would read settings, and create an access file
    app.include_router(V1)
    for path, operations in sorted(app.openapi()["paths"].items()):
        for method, operation in sorted(operations.items()):
            text = operation["summary"]
            if text.istitle():  # FastAPI has made it from the name of the function
                text = " ".join(operation["description"].partition("\n\n")[0].split())
            yield f"| {method.upper()} | `{path.removeprefix('/api/v1')}` | {text.removesuffix('.')}. |\n"
