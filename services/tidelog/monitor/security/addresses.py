"""Where the monitors of an access file listen, so that `tidelog monitor link` needs no options.

Each running monitor has a small file beside the access file. Where it may not write, the options are needed.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from glob import escape
from pathlib import Path


@contextmanager
def announced(access_file: Path, host: str, port: int) -> Iterator[None]:
    """Record the address of a monitor while the block runs."""
    path = access_file.with_name(f"{access_file.name}.{port}.address")
    with suppress(OSError):
        path.touch(0o600)
        path.write_text(f"{host}:{port}", encoding="utf-8")
    try:
        yield
    finally:
        with suppress(OSError):
            path.unlink()


def newest_address(access_file: Path) -> tuple[str, int] | None:
    """The host and the port of the monitor that has started last. None if none is recorded."""
    with suppress(OSError, ValueError):
        files = access_file.parent.glob(f"{escape(access_file.name)}.*.address")
        host, _, port = (
            max(files, key=lambda path: path.stat().st_mtime_ns).read_text("utf-8").rpartition(":")
        )
        return host, int(port)
    return None
