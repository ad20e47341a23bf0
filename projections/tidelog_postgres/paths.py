"""Tells a path that is missing from one that cannot be reached."""

from pathlib import Path


def is_missing(path: Path) -> bool:
    """Whether a path is known not to exist. `Path.exists` also denies one that is in a closed folder."""
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False
