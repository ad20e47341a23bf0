"""MySQL with its default settings, from conda-forge. It listens only on a Unix socket."""

import getpass
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.providers.packages import run
from tests.providers.programs import program
from tests.providers.waiting import wait_until

_SECONDS = 120.0


@contextmanager
def running_mysql() -> Iterator[str]:
    """The path of the server's socket. The user `root` has no password."""
    with TemporaryDirectory(prefix="tidelog-mysql-") as name:
        folder = Path(name)
        socket, log = folder / "socket", folder / "log"
        server = [
            str(Path(program("mysqld")).resolve()),
            "--no-defaults",
            f"--user={getpass.getuser()}",
            f"--datadir={folder / 'data'}",
        ]
        run([*server, "--initialize-insecure"], _SECONDS)
        with log.open("wb") as file:
            process = subprocess.Popen(
                [*server, f"--socket={socket}", "--skip-networking", "--mysqlx=OFF"], stdout=file, stderr=file
            )
        try:
            wait_until(lambda: process.poll() is not None or b"ready for connections" in log.read_bytes())
            assert process.poll() is None, log.read_text(errors="replace")
            yield str(socket)
        finally:
            process.kill()
            process.wait(_SECONDS)
