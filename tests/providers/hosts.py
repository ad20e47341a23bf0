"""Hosts that can vanish: network namespaces that reach the servers on loopback through a veth pair.

The namespaces have no names and no way out. The kernel removes each when its last process has ended.
"""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.providers.programs import Missing, program

NETWORK = "10.213.0.0/16"
_CLONE_NEWNET = 0x4000_0000
_OWN = Path("/proc/thread-self/ns/net")
_libc = ctypes.CDLL(None, use_errno=True)


def _enter(namespace: int) -> None:
    if _libc.setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")


@contextmanager
def _returning() -> Iterator[None]:
    """Return this thread to its namespace at the end."""
    with _OWN.open("rb") as before:
        try:
            yield
        finally:
            if not os.path.samestat(os.fstat(before.fileno()), _OWN.stat()):
                _enter(before.fileno())


def _create() -> None:
    """Move this thread to a new namespace, whose links may carry addresses of loopback."""
    if _libc.unshare(_CLONE_NEWNET):
        raise Missing("Run this as root with the right to create network namespaces.")
    Path("/proc/sys/net/ipv4/conf/all/route_localnet").write_text("1")


def _ip(*commands: str) -> None:
    subprocess.run([program("ip"), "-batch", "-"], input="\n".join([*commands, ""]), text=True, check=True)


@contextmanager
def own_network() -> Iterator[None]:
    """Run the block, and all that it starts, in a namespace of its own. Raises `Missing`."""
    program("ip")
    with _returning():
        _create()
        _ip("link set lo up")
        yield


class Host:
    """A host whose 127.0.0.1 is that of `own_network`. Create it there, in the main thread."""

    def __init__(self, number: int) -> None:
        self.address, self._gateway = f"10.213.{number}.2", f"10.213.{number}.1"
        with _returning():
            _create()
            self._namespace = os.open(_OWN, os.O_RDONLY)
        with _OWN.open("rb") as hub, self._inside():
            peer = f"peer name host{number} netns /proc/{os.getpid()}/fd/{hub.fileno()}"
            _ip(f"link add name eth type veth {peer}", f"address add {self.address}/24 dev eth")
        _ip(f"address add {self._gateway}/24 dev host{number}", f"link set host{number} up")
        self.connect()

    def enter(self) -> None:
        """Move the calling thread to this host."""
        _enter(self._namespace)

    def connect(self) -> None:
        with self._inside():
            _ip("link set eth up", f"route add default via {self._gateway}")

    def disconnect(self) -> None:
        """Pull its cable. Nobody is told, and no connection is closed."""
        with self._inside():
            _ip("link set eth down")

    def close(self) -> None:
        os.close(self._namespace)

    @contextmanager
    def _inside(self) -> Iterator[None]:
        with _returning():
            self.enter()
            yield
