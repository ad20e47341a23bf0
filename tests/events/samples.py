"""The golden files, parsed."""

import json
from pathlib import Path
from typing import Any, Final

from tidelog_events.codec import decode_transition
from tidelog_events.transitions import Enqueued, JobEvent
from tidelog_events.wire import NO_TAGS, Tags

_GOLDEN: Final = Path(__file__).parent / "golden" / "v1"


def _read_folder(name: str) -> dict[str, Any]:
    return {file.stem: json.loads(file.read_bytes()) for file in sorted((_GOLDEN / name).glob("*.json"))}


def _read_lines(name: str) -> list[bytes]:
    return (_GOLDEN / name).read_bytes().splitlines()


TRANSITIONS: Final = _read_folder("transitions")
REPLIES: Final = _read_folder("replies")
COMMANDS: Final[list[dict[str, Any]]] = [
    json.loads(line)
    for file in sorted(_GOLDEN.glob("commands*"), key=lambda file: file.stem)
    for line in _read_lines(file.name)
]
RECORD: Final[dict[str, Any]] = json.loads((_GOLDEN / "record.json").read_bytes())
LIFE: Final = [
    event for line in _read_lines("life.jsonl") if isinstance(event := decode_transition(line), JobEvent)
]
"""All events of the job with the record `RECORD`."""


class LaterEnqueued(Enqueued):
    """An event with fields that a later release adds."""

    TYPE = "enqueued"

    weight: int = 2
    hints: Tags = NO_TAGS
