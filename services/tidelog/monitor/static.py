"""Scripts, styles and icons. Their addresses contain a hash, so browsers may cache them permanently."""

import gzip
import hashlib
from functools import cache
from importlib.resources import files
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response

from tidelog.monitor.problems import Problem

_TYPES: Final = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


class _Asset(NamedTuple):
    media_type: str
    content: bytes
    compressed: bytes


@cache
def _assets() -> dict[str, _Asset]:
    """All files by name. Requests never reach the file system."""
    found = {}
    for file in files("tidelog.monitor").joinpath("static").iterdir():
        suffix = file.name[file.name.rfind(".") :]
        if suffix in _TYPES:
            content = file.read_bytes()
            found[file.name] = _Asset(_TYPES[suffix], content, gzip.compress(content, mtime=0))
    return found


@cache
def _hash() -> str:
    """One hash for all files, because they refer to each other."""
    digest = hashlib.sha256()
    for name, asset in sorted(_assets().items()):
        digest.update(name.encode() + asset.content)
    return digest.hexdigest()[:16]


def static_path(name: str) -> str:
    """The path of a file."""
    if name not in _assets():
        raise LookupError(f"there is no static file {name}")
    return f"/static/{_hash()}/{name}"


async def serve_static(request: Request) -> Response:
    """Send a file."""
    asset = _assets().get(request.path_params["name"])
    if asset is None or request.path_params["hash"] != _hash():
        raise Problem(404, "There is no such file. Reload the page.")
    headers = {"Cache-Control": "public, max-age=31536000, immutable", "Vary": "Accept-Encoding"}
    if "gzip" in request.headers.get("accept-encoding", ""):
        return Response(
            asset.compressed, headers={**headers, "Content-Encoding": "gzip"}, media_type=asset.media_type
        )
    return Response(asset.content, headers=headers, media_type=asset.media_type)
