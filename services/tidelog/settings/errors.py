"""The error for invalid settings, and its wording."""

from __future__ import annotations

from collections.abc import Iterable

from tidelog_events.errors import TidelogError


class SettingsError(TidelogError):
    """Settings are invalid. The message names each variable or key, and says what it must be."""

    __module__ = "tidelog.settings"  # stored errors and pickles name it


def settings_error(wrong: Iterable[str]) -> SettingsError:
    """Return one error that lists all mistakes."""
    return SettingsError(f"Invalid settings. {'; '.join(wrong)}. Correct them and start again.")


def reason_in(message: str) -> str:
    """Return a message of pydantic in the wording of our own messages."""
    return message.removeprefix("Value error, ").replace("Input should be", "must be", 1)
