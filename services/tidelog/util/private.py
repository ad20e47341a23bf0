"""Folders that other accounts of the machine cannot read. They hold payloads and secrets."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

_OWN_FOLDER: Final = ".tidelog"


def create_folder(folder: Path) -> None:
    """Create a folder and its missing parents, for this account only. Raises `OSError`.

    An existing folder keeps its permissions, since the user may keep other things there. The exception is
    `.tidelog`, which earlier releases left open.
    """
    for path in (*reversed(folder.absolute().parents), folder):
        if not path.is_dir():
            path.mkdir(0o700, exist_ok=True)
    protect_own_folder(folder)


def protect_own_folder(path: Path) -> None:
    """If a path is in `.tidelog`, make that folder private, with everything in it, and hide it from git."""
    for folder in (path, *path.parents):
        if folder.name == _OWN_FOLDER:
            with suppress(OSError), (folder / ".gitignore").open("x", encoding="utf-8") as ignored:
                ignored.write("*\n")
            with suppress(OSError):
                for entry in folder.iterdir():
                    make_private(entry, may_hold_postgres=any(entry.glob("*/PG_VERSION")))
            make_private(folder, may_hold_postgres=True)
            return


def make_private(path: Path, *, may_hold_postgres: bool = False) -> None:
    """Remove all permissions of other accounts. Leaves links, other owners' files and read-only disks alone.

    Under root, the embedded Postgres has another account, which must pass through the folders above its own.
    So the right to pass stays as it is.
    """
    with suppress(OSError):
        status = path.lstat()
        mode = stat.S_IMODE(status.st_mode)
        wanted = mode & ~(0o066 if may_hold_postgres and os.geteuid() == 0 else 0o077)
        if wanted != mode and status.st_uid == os.geteuid() and not stat.S_ISLNK(status.st_mode):
            path.chmod(wanted)
