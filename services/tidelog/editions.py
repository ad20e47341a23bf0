"""The rules of each edition (docs/contract/editions.md).

A released edition never changes. So each one lists its doubts by name, and a new `Doubt` only warns until a
new edition lists it.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final, NamedTuple


class Doubt(StrEnum):
    """What is usually a mistake in a strict handler."""

    UNAWAITED = auto()
    SHARED_CURSOR = auto()
    UNMET_AT_RETURN = auto()
    UNMET_AT_NEW_WORK = auto()


class Edition(NamedTuple):
    """The rules of an application. The defaults are those of edition 1.

    Attributes:
        stops: the doubts that dead-letter a job.
        guesses_undos: whether a step in an `except` or `finally` block is taken for an undo after a deploy.
        has_lenient_steps: whether a new job may use steps, waits and calls with a `JobContext`.
        task_expiries: the `max_expiries` of a Django task without a retry policy.
        creates_folder: whether a writer of large values creates the installation's folder if it is missing.
    """

    stops: frozenset[Doubt] = frozenset()
    guesses_undos: bool = True
    has_lenient_steps: bool = True
    task_expiries: int | None = None
    creates_folder: bool = True


STOP_ON_DOUBT: Final = frozenset({Doubt.UNAWAITED, Doubt.SHARED_CURSOR, Doubt.UNMET_AT_RETURN})
EDITIONS: Final = {
    1: Edition(),
    2: Edition(
        stops=STOP_ON_DOUBT | {Doubt.UNMET_AT_NEW_WORK},
        guesses_undos=False,
        has_lenient_steps=False,
        task_expiries=3,
        creates_folder=False,
    ),
}


def edition_problem(number: object) -> str | None:
    """Why a value names no edition, as the end of a sentence. None if it names one."""
    if type(number) is int and number in EDITIONS:
        return None
    return f"is {number!r}, but this release knows only the numbers {' and '.join(map(str, EDITIONS))}."
