"""The error for invalid settings, and its wording."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails


class SettingsError(TidelogError):
    """Settings are invalid. The message names each variable or key, and says what it must be."""

    __module__ = "tidelog.settings"  # stored errors and pickles name it


def settings_error(wrong: Iterable[str]) -> SettingsError:
    """Return one error that lists all mistakes."""
    return SettingsError(f"Invalid settings. {'; '.join(wrong)}. Correct them and start again.")


def reason_in(detail: ErrorDetails) -> str:
    """Return an error of pydantic in the wording of our own messages."""
    if detail["type"] in {"bool_parsing", "bool_type"}:
        return "must be on or off"
    return detail["msg"].removeprefix("Value error, ").replace("Input should be", "must be", 1)
