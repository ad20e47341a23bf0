"""Warns of settings that are given, but have no effect."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable, Mapping
from difflib import get_close_matches
from io import StringIO
from pathlib import Path
from typing import Final

from dotenv.parser import parse_stream

from tidelog.settings.sources import PREFIX, SETTINGS_FILE, names_of
from tidelog_events.spellings import NotUtf8, decode_text

_logger = logging.getLogger("tidelog.settings")

_TESTS_PREFIX: Final = "TIDELOG_TEST_"
_ENV_FILE: Final = ".env"
_SERVICE_LINK: Final = re.compile(
    r"_(?:SERVICE_HOST=|SERVICE_PORT(?:_\w+)?=|PORT=(?:tcp|udp|sctp)://|PORT_\d+_(?:TCP|UDP|SCTP)[_=])"
)
"""Matches `NAME=value` of a variable that Kubernetes sets for a Service such as `tidelog-monitor`."""


def warn_of_env_file(given: Iterable[str]) -> None:
    """Warn of variables in `.env` that nothing has loaded. `given` are the fields that are set anyway.

    The file is never read unasked: that would move an existing installation to another database.
    """
    path = Path(_ENV_FILE)
    try:
        text = decode_text(path.read_bytes()) if path.is_file() else ""
    except OSError:
        return
    except NotUtf8 as error:
        _logger.warning("Tidelog cannot tell whether %s has settings, because it is %s.", _ENV_FILE, error)
        return
    # `dotenv_values` would log each broken line of a file that may belong to another program.
    names = {line.key.upper() for line in parse_stream(StringIO(text)) if line.key and line.value}
    loaded = {name.upper() for name, value in os.environ.items() if value}
    loaded |= {f"{PREFIX}{field.upper()}" for field in given}
    # What stands before the = of a broken line, such as `TIDELOG_LOG:postgresql://…?a=b`, may be secret.
    if ignored := sorted(name for name in names - loaded if _is_ours(name) and name.isidentifier()):
        _logger.warning(
            "%s sets %s, but Tidelog reads this file only when asked. Pass `--env-file %s` to `tidelog`, and "
            "load the file in your application.",
            *(_ENV_FILE, ", ".join(ignored), _ENV_FILE),
        )


def warn_of_unused(fields: list[str], reason: str) -> None:
    """Warn that other settings make these fields useless."""
    for field in fields:
        _logger.warning("%s has no effect: %s.", names_of(field), reason)


def warn_of_unknown(variables: Mapping[str, str], keys: Iterable[str], known: list[str]) -> None:
    """Warn of variables, and of keys of the file, that are none of the `known` fields."""
    for name in sorted(variables):
        upper = name.upper()  # pydantic ignores the case of variables
        if _is_ours(upper) and not _SERVICE_LINK.search(f"{name}={variables[name]}"):
            field = upper.removeprefix(PREFIX).lower()
            warn_unless_known(f"The environment variable {name}", field, known)
    for key in keys:
        warn_unless_known(f"The key {key!r} of {SETTINGS_FILE}", key, known)


def warn_unless_known(what: str, field: str, known: list[str]) -> None:
    """Warn of a name that is none of the `known` fields, and suggest a similar one."""
    if field not in known:
        near = get_close_matches(field, known, 1)
        hint = f" Did you mean {names_of(near[0])}?" if near else ""
        _logger.warning("%s is not a setting of Tidelog and is ignored.%s", what, hint)


def _is_ours(name: str) -> bool:
    return name.startswith(PREFIX) and not name.startswith(_TESTS_PREFIX)
