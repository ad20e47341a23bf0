"""Where settings are written: the file, the variables, and their names in messages."""

import os
import tomllib
from pathlib import Path
from typing import Final

from tidelog.settings.errors import SettingsError
from tidelog.settings.project import current_project
from tidelog_events.spellings import NotUtf8, decode_text
from tidelog_postgres.paths import is_missing

SETTINGS_FILE: Final = "tidelog.toml"
PREFIX: Final = "TIDELOG_"
_SECRET: Final = frozenset(
    {"postgres", "log", "outbox", "large_values", "kafka_sasl_password", "kafka_sasl_token_provider"}
    | {"kafka_sasl_extensions"}
)
"""Settings that may contain a password. Their values never appear in messages."""


def read_settings_file() -> dict[str, object]:
    """Return the values in `tidelog.toml`, if the file exists. Raises `SettingsError`."""
    path = Path(SETTINGS_FILE)
    try:
        return {} if is_missing(path) else tomllib.loads(decode_text(path.read_bytes()))
    except NotUtf8 as error:
        raise SettingsError(f"{SETTINGS_FILE} is {error}.") from None
    except OSError as error:
        raise SettingsError(f"{SETTINGS_FILE} cannot be read: {error.strerror}.") from None
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(
            f"{SETTINGS_FILE} is not valid TOML: {error}. Correct or remove the file."
        ) from None


def names_of(field: str) -> str:
    """Return the variable and the key that can set a field."""
    project = current_project()
    return f"{PREFIX}{field.upper()} ({field} in {SETTINGS_FILE if project is None else project.place})"


def source_of(field: str) -> str:
    """Return where a field may have been set. A variable is shown with its value, unless that is secret."""
    variable = f"{PREFIX}{field.upper()}"
    value = {name.upper(): value for name, value in os.environ.items()}.get(variable)
    if not value:
        return names_of(field)
    return variable if field in _SECRET else f"{variable}={value!r}"
