"""PgBouncer in transaction mode, from Debian's package."""

import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import parse_qs, unquote, urlsplit, urlunsplit

from tests.providers.ports import free_ports
from tests.providers.programs import program

_SECONDS = 20.0
# Each transaction gets another connection of the server than the one before, so that code which relies on a
# session fails. Unknown startup parameters are rejected.
_SETTINGS = """\
[databases]
* = {server}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 4
server_round_robin = 1
"""
DEFAULTS = "pool_mode = session\ndefault_pool_size = 20\nserver_round_robin = 0"
"""As `more_settings`, these restore PgBouncer's own defaults."""


@contextmanager
def running_pgbouncer(server: str, more_settings: str = "") -> Iterator[str]:
    """The address of a pooler for all databases of a server."""
    with TemporaryDirectory(prefix="tidelog-pgbouncer-") as name:
        folder = Path(name)
        folder.chmod(0o755)  # PgBouncer refuses to run as root
        (port,) = free_ports(1)
        parts = urlsplit(server)
        host = parts.hostname or parse_qs(parts.query)["host"][0]
        settings = folder / "pgbouncer.ini"
        settings.write_text(
            _SETTINGS.format(server=_target(server, host), port=port) + more_settings, encoding="utf-8"
        )
        # The owner of the folder with the server's socket can open it.
        owner = Path(host).owner() if Path(host).is_dir() else "nobody"
        account = ["-u", owner] if os.geteuid() == 0 else []
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(
                [program("pgbouncer"), *account, str(settings)], stdout=log, stderr=log
            )
        try:
            _wait_for(port, process, folder / "log")
            yield urlunsplit(parts._replace(netloc=f"postgres@127.0.0.1:{port}", query=""))
        finally:
            process.terminate()
            process.wait(_SECONDS)


def _target(server: str, host: str) -> str:
    parts = urlsplit(server)
    words = {
        "host": host,
        "port": parts.port,
        "user": unquote(parts.username or "postgres"),
        "password": unquote(parts.password or ""),
    }
    return " ".join(f"{name}={value}" for name, value in words.items() if value)


def _wait_for(port: int, process: subprocess.Popen[bytes], log: Path) -> None:
    end = time.monotonic() + _SECONDS
    while time.monotonic() < end and process.poll() is None:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.01)
    raise RuntimeError(f"PgBouncer does not answer:\n{log.read_text(errors='replace')}")
