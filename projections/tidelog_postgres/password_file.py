"""Reads libpq's password file. asyncpg reads it too, but leaves the escapes in the password."""

import getpass
import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tidelog_postgres.address import Host

_ENTRY: Final = re.compile(r"((?:\\.|[^\\:])*):" * 4 + "(.*)")
"""Host, port, database, user and password. Tokens are often written with their colons unescaped."""
_DEFAULT_PORT: Final = 5432
_ESCAPE: Final = re.compile(r"\\([\\:])")


def password_in_file(options: Mapping[str, str], host: Host) -> str | None:
    """The password of the first matching entry. None if there is none, or if libpq would not look."""
    if "password" in options or "PGPASSWORD" in os.environ:
        return None
    try:
        path = Path(options.get("passfile") or os.environ.get("PGPASSFILE") or Path.home() / ".pgpass")
        if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            return None
        lines = path.read_text("utf-8").splitlines()
        user = options.get("user") or os.environ.get("PGUSER") or getpass.getuser()
    except OSError, RuntimeError, KeyError:  # no file, no home directory, or a user without a name
        return None
    database = options.get("dbname") or os.environ.get("PGDATABASE") or user
    is_local = host.name is None or host.name.startswith("/")
    port = str(host.port or os.environ.get("PGPORT") or _DEFAULT_PORT)
    wanted = ("localhost" if is_local else host.name, port, database, user)
    for entry in filter(None, (_ENTRY.fullmatch(line.strip()) for line in lines)):
        *keys, password = (_ESCAPE.sub(r"\1", field) for field in entry.groups())
        if all(key in ("*", value) for key, value in zip(keys, wanted, strict=True)):
            return password
    return None
