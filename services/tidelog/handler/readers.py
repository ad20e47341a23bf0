"""The functions with which a worker reads the latest state of a running handler."""

from collections.abc import Callable
from typing import TypeAlias

from tidelog_events.jsontext import JsonBytes
from tidelog_events.specs import Progress
from tidelog_events.step_notes import StepNote

ReadProgress: TypeAlias = Callable[[], Progress]
"""Returns the newest progress of an attempt."""
ReadCursor: TypeAlias = Callable[[], JsonBytes]
"""Returns the newest cursor of an attempt."""
ReadNotes: TypeAlias = Callable[[], tuple[StepNote, ...]]
