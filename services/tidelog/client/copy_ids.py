"""What the id and the tags of a rerun's copy say about the original job."""

import re
from collections.abc import Iterable
from datetime import datetime
from typing import Final

from tidelog_events.instants import Instant, from_datetime
from tidelog_events.wire import Tag

_TICK: Final = re.compile(r"@([0-9]{8}T[0-9]{6}Z)$")
COPY_KEY: Final = re.compile(r"rerun-([0-9a-f]{32})-([0-9]{1,6})")
RERUN_OF: Final = "rerun_of"


def tick_of(job_id: str, tags: Iterable[Tag]) -> Instant | None:
    """The tick of a schedule's job, or of its copy. None for a job that was triggered by hand."""
    original = next((tag[1] for tag in tags if isinstance(tag, tuple) and tag[0] == RERUN_OF), job_id)
    tick = _TICK.search(original if COPY_KEY.fullmatch(job_id.partition("/")[2]) else job_id)
    return None if tick is None else from_datetime(datetime.fromisoformat(tick[1]))
