"""A Postgres primary and its standby on loopback, and one address that can be switched between them."""

import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psycopg
from tests.providers.postgres import server_folder

from tidelog_postgres.embedded_server import ServerFolder


class Server:
    """A server with a port of its own. Its superuser is `postgres`, without a password."""

    def __init__(self, folder: Path) -> None:
        self._folder = ServerFolder(folder)  # for its programs, and the account that may run them
        self.data = self._folder.data
        # Bound while the server is down too, so that no other test gets the port.
        self._reservation = socket.socket()
        self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reservation.bind(("127.0.0.1", 0))
        self.port = self._reservation.getsockname()[1]
        self.dsn = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        self._paused: list[int] = []

    def create(self) -> None:
        self._empty()
        self._run("initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync")
        self._configure(
            "fsync = off", "wal_level = logical", "wal_keep_size = 1GB", "wal_retrieve_retry_interval = 50ms"
        )
        self.start()

    def copy_from(self, primary: Server) -> None:
        """Discard the data, and start as a standby of `primary`."""
        self._empty()
        self._run("pg_basebackup", "-d", primary.dsn, "-c", "fast", "--no-sync")
        self.follow(primary)

    def follow(self, primary: Server) -> None:
        """Start as a standby of `primary`, which must have all that this server has."""
        self._configure(f"primary_conninfo = '{primary.dsn}?application_name=standby'")
        (self.data / "standby.signal").touch()
        self.start()

    def start(self) -> None:
        options = f"-p {self.port} -h 127.0.0.1 -k ''"
        self._run("pg_ctl", "-o", options, "-l", str(self.data / "log"), "-w", "start")

    def stop(self) -> None:
        """Shut down cleanly. A standby then has everything."""
        self._run("pg_ctl", "-m", "fast", "-w", "stop")

    def kill(self) -> None:
        """End it as a crash does, also while it is paused."""
        if (self.data / "postmaster.pid").exists():
            os.kill(self._pid(), signal.SIGQUIT)
            self.resume()
            with suppress(subprocess.CalledProcessError):  # it has already ended
                self._run("pg_ctl", "-m", "immediate", "-w", "stop")

    def promote(self) -> None:
        self._run("pg_ctl", "-w", "promote")

    def pause(self) -> None:
        """Go silent: connections stay open, and nothing answers."""
        pid = self._pid()
        os.kill(pid, signal.SIGSTOP)  # first, so that it starts no more children
        self._paused = [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()), pid]
        self._signal_paused(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_paused(signal.SIGCONT)
        self._paused = []

    def run(self, program: str, *arguments: str) -> None:
        """Run a program of Postgres, such as `psql`."""
        self._folder.run(program, *arguments)

    def sql(self, statement: str) -> list[tuple]:
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def close(self) -> None:
        self.kill()
        self._reservation.close()

    def _empty(self) -> None:
        (self.data / "PG_VERSION").touch()  # with it, `create` only hands the folder to the server's account
        self._folder.create()
        for entry in self.data.iterdir():
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()

    def _signal_paused(self, number: signal.Signals) -> None:
        for pid in self._paused:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _pid(self) -> int:
        return int((self.data / "postmaster.pid").read_text().partition("\n")[0])

    def _configure(self, *lines: str) -> None:
        with (self.data / "postgresql.auto.conf").open("a") as file:
            file.writelines(f"{line}\n" for line in lines)

    def _run(self, program: str, *arguments: str) -> None:
        self._folder.run(program, "-D", str(self.data), *arguments)


class Name:
    """Like a name in DNS: new connections go to `target`, and open ones stay where they are."""

    def __init__(self, target: Server) -> None:
        self.target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.dsn = f"postgresql://postgres@127.0.0.1:{self._listener.getsockname()[1]}/postgres"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(("127.0.0.1", self.target.port)) as server:
            replies = threading.Thread(target=_copy, args=(server, client), daemon=True)
            replies.start()
            _copy(client, server)
            replies.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65_536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


class Pair:
    """Two servers. `dsn` reaches the one that `point_to_primary` last chose. All methods block."""

    def __init__(self, primary: Server, standby: Server, name: Name) -> None:
        self.primary, self.standby, self._name = primary, standby, name
        self.dsn = name.dsn

    def switch_over(self) -> None:
        """Swap the roles as planned maintenance does. The address still reaches the demoted server."""
        self.primary.stop()
        self.fail_over()
        self.standby.follow(self.primary)

    def fail_over(self) -> None:
        """Promote the standby, after the primary was killed or paused. The address still reaches that."""
        self.standby.promote()
        self.primary, self.standby = self.standby, self.primary

    def point_to_primary(self) -> None:
        self._name.target = self.primary

    def replace_standby(self) -> None:
        """Make a new standby of the server that has failed."""
        self.standby.kill()
        self.standby.copy_from(self.primary)

    def make_synchronous(self) -> None:
        """From now on commits wait for the standby, also after the roles are swapped."""
        for server in (self.standby, self.primary):
            server.sql("ALTER SYSTEM SET synchronous_standby_names = 'standby'")
            server.sql("SELECT pg_reload_conf()")


@contextmanager
def running_server() -> Iterator[Server]:
    """Run a single server, which its clients reach directly over TCP."""
    with server_folder() as folder, closing(Server(folder / "a")) as server:
        server.create()
        yield server


@contextmanager
def running_pair() -> Iterator[Pair]:
    """Run a primary and an asynchronous standby."""
    with server_folder() as folder, ExitStack() as stack:
        primary, standby = Server(folder / "a"), Server(folder / "b")
        name = Name(primary)
        for part in (name, primary, standby):
            stack.callback(part.close)
        primary.create()
        standby.copy_from(primary)
        yield Pair(primary, standby, name)
