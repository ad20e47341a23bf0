"""Ports for servers that must know their port before they start."""

import fcntl
import os
import socket
from functools import cache
from itertools import islice

from tests.providers.packages import CACHE

_PORTS = range(20_000, 32_000)
"""Below the kernel's own range. A port from there can go to any connection before its server binds it."""

_first = os.getpid() * 101 % len(_PORTS)
_untried = iter([*_PORTS[_first:], *_PORTS[:_first]])


def free_ports(count: int) -> list[int]:
    """Free ports. No other process of the tests gets them until this one has ended."""
    return list(islice(filter(_reserve, _untried), count))


def _reserve(port: int) -> bool:
    try:
        fcntl.lockf(_reservations(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


@cache
def _reservations() -> int:
    """A file in which a lock on byte N reserves port N."""
    CACHE.mkdir(exist_ok=True)
    return os.open(CACHE / "ports.lock", os.O_RDWR | os.O_CREAT, 0o600)
