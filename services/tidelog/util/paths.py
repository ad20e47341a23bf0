"""Paths as users write them where no shell expands them."""

from __future__ import annotations

import os
from pathlib import Path


def expand_home(path: str | Path) -> Path:
    """Expand a leading `~`, unless the path exists as it is written.

    Releases up to 0.6.0 took the tilde literally, so an installation may have its data in a folder named `~`.
    """
    return Path(path if os.path.lexists(path) else os.path.expanduser(path))  # noqa: PTH111  never raises
