"""Finds settings that are given, but have no effect. It refuses mistakes, and warns of the others.

An unknown name may belong to a later release, after a rollback, or to the application. So only a name that
resembles a setting is a mistake, and only if that setting would keep its default because of it.
"""

import logging
import os
import re
from collections.abc import Collection, Iterable, Mapping
from difflib import get_close_matches
from io import StringIO
from pathlib import Path
from typing import Final

from dotenv.parser import parse_stream

from tidelog.log.kafka.options import KAFKA_SCHEME
from tidelog.settings.errors import settings_error
from tidelog.settings.project import current_project
from tidelog.settings.sources import PREFIX, SETTINGS_FILE, names_of, read_settings_file
from tidelog_events.spellings import NotUtf8, decode_text
from tidelog_postgres.address import is_postgres

_logger = logging.getLogger("tidelog.settings")

_TESTS_PREFIX: Final = "TIDELOG_TEST_"
_ENV_FILE: Final = ".env"
_SERVICE_LINK: Final = re.compile(
    r"_(?:SERVICE_HOST=|SERVICE_PORT(?:_\w+)?=|PORT=(?:tcp|udp|sctp)://|PORT_\d+_(?:TCP|UDP|SCTP)[_=])"
)
"""Matches `NAME=value` of a variable that Kubernetes sets for a Service such as `tidelog-monitor`."""
_SIMILAR: Final = 0.85
"""By the measure of `difflib`. `monitor_port` and `monitor_hosts` have 0.8."""


def similar_setting(name: str, value: object, known: Collection[str]) -> str | None:
    """The setting of which a name may be a misspelling. Addresses and retentions match more distant names."""
    plain, cutoff = _field(name), _SIMILAR
    if isinstance(value, str) and (is_postgres(value) or value.startswith(KAFKA_SCHEME)):
        cutoff = 0.6
    elif "retention" in plain:
        cutoff = 0.75
    jumbled = [each for each in known if sorted(each) == sorted(plain)]
    return next(iter(jumbled or get_close_matches(plain, known, 1, cutoff)), None)


def check_names(arguments: Mapping[str, object], known: Collection[str]) -> None:
    """Check the names in all sources. Raises `SettingsError` for a misspelt one, or a table in the file."""
    file, project = read_settings_file(), current_project()
    places = {f"The argument {name!r} of Settings": (name.lower(), each) for name, each in arguments.items()}
    for name, value in _variables().items():
        places[f"The environment variable {name}"] = _field(name), value
    places |= {f"The key {key!r} of {SETTINGS_FILE}": (key, each) for key, each in file.items()}
    if project is not None:
        places |= {
            f"The key {key.upper()!r} of {project.place}": (key, each)
            for key, each in project.given().items()
        }
    given = {name for name, _ in places.values()}

    mistakes = [
        f"{SETTINGS_FILE} has the table [{key}], but settings belong at the top of the file, without a header"
        for key, value in file.items()
        if key not in known and isinstance(value, dict)
    ]
    for place, (name, each) in places.items():
        if name in known:
            continue
        meant = similar_setting(name, each, known)
        if meant is None or meant in given:
            _logger.warning("%s is not a setting of Tidelog and is ignored.", place)
        else:
            mistakes.append(f"{place} is not a setting of Tidelog, but resembles {names_of(meant)}")
    if mistakes:
        raise settings_error(mistakes)


def sign_of_another_postgres(known: Collection[str]) -> str | None:
    """Why the default Postgres is probably not the one that was meant, as a clause. None without a sign."""
    if any(name.upper() == f"{PREFIX}POSTGRES" and not value for name, value in os.environ.items()):
        return f"{PREFIX}POSTGRES is set, but empty"
    if any(_field(name) == "postgres" for name in (*_variables(), *read_settings_file())):
        return None  # it was chosen on purpose
    if addresses := _unloaded_variables() & {f"{PREFIX}POSTGRES", f"{PREFIX}LOG"}:
        return (
            f"{_ENV_FILE} sets {max(addresses)}, and nothing has loaded that file (`--env-file {_ENV_FILE}`)"
        )
    for name, value in (_variables() | read_settings_file()).items():
        if _field(name) not in known and isinstance(value, str) and is_postgres(value):
            return f"{name} has the address of a Postgres, but is not a setting of Tidelog"
    return None


def warn_of_env_file(given: Iterable[str]) -> None:
    """Warn of variables in `.env` that nothing has loaded. `given` are the fields that are set anyway.

    The file is never read unasked: that would move an existing installation to another database.
    """
    if ignored := _unloaded_variables() - {f"{PREFIX}{field.upper()}" for field in given}:
        _logger.warning(
            "%s sets %s, but Tidelog reads this file only when asked. Pass `--env-file %s` to `tidelog`, and "
            "load the file in your application.",
            *(_ENV_FILE, ", ".join(sorted(ignored)), _ENV_FILE),
        )


def warn_of_unused(fields: list[str], reason: str) -> None:
    """Warn that other settings make these fields useless."""
    for field in fields:
        _logger.warning("%s has no effect: %s.", names_of(field), reason)


def _unloaded_variables() -> set[str]:
    """The names of our variables that have a value in `.env`, and none in the environment."""
    path = Path(_ENV_FILE)
    try:
        text = decode_text(path.read_bytes()) if path.is_file() else ""
    except OSError:
        return set()
    except NotUtf8 as error:
        _logger.warning("Tidelog cannot tell whether %s has settings, because it is %s.", _ENV_FILE, error)
        return set()
    # `dotenv_values` would log each broken line of a file that may belong to another program.
    names = {line.key.upper() for line in parse_stream(StringIO(text)) if line.key and line.value}
    loaded = {name.upper() for name in _variables()}
    # What stands before the = of a broken line, such as `TIDELOG_LOG:postgresql://…?a=b`, may be secret.
    return {name for name in names - loaded if _is_ours(name) and name.isidentifier()}


def _variables() -> dict[str, str]:
    """Our variables that have a value, sorted by name."""
    return {
        name: value
        for name, value in sorted(os.environ.items())
        if value and _is_ours(name.upper()) and not _SERVICE_LINK.search(f"{name}={value}")
    }


def _field(variable: str) -> str:
    return variable.lower().removeprefix(PREFIX.lower())  # pydantic ignores the case of variables


def _is_ours(name: str) -> bool:
    return name.startswith(PREFIX) and not name.startswith(_TESTS_PREFIX)
