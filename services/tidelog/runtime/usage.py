"""What the command line and `tidelog.running` both need to read their arguments."""

import getpass
import os
from contextlib import suppress
from urllib.parse import urlsplit

from tidelog_events.errors import TidelogError, install_hint


class UsageError(TidelogError):
    """An argument, an option or the application is wrong."""


def missing_package(error: ModuleNotFoundError, extra: str) -> Exception:
    """The error to raise if a package is not installed. A missing module of Tidelog itself is a bug."""
    if error.name is None or error.name.partition(".")[0] == "tidelog":
        return error
    return UsageError(f"This command needs {error.name}, which is not installed. {install_hint(extra)}")


def host_and_port(address: str) -> tuple[str, int] | None:
    """Read `[HOST:]PORT`. None if it is malformed."""
    with suppress(ValueError):  # the port is no number, or too large
        parts = urlsplit(f"//{address if ':' in address else f':{address}'}")
        if parts.port is not None and parts.netloc and not parts.path:
            return parts.hostname or "127.0.0.1", parts.port
    return None


def current_user() -> str:
    """The default actor: `$USER`, or the name or number of the account."""
    if name := os.environ.get("USER"):
        return name
    try:
        return getpass.getuser()
    except KeyError, OSError:  # an account without a name, as in many containers
        return f"uid-{os.getuid()}"
