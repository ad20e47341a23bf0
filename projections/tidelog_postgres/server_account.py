"""Lets the account of the embedded server pass through closed folders, and no other account.

Postgres refuses to run as root. So under root it has another account, which must reach its data and its
programs, even below a private home. Each closed folder on the way gets an ACL entry for that account. Without
ACLs, the folder gets the account's own group instead, if its present group has no rights that it would lose.
"""

import errno
import grp
import os
import pwd
import stat
import struct
import subprocess
from pathlib import Path
from typing import Final

from tidelog_postgres.errors import EmbeddedPostgresError

# The form in which Linux stores an ACL. Most containers lack `setfacl`.
_ATTRIBUTE: Final = "system.posix_acl_access"
_HEADER: Final = struct.pack("<I", 2)
_ENTRY: Final = struct.Struct("<HHI")
"""A tag, the permissions, and the id of a user or a group."""
_NO_ID: Final = 0xFFFF_FFFF
_OWNER, _USER, _OWNING_GROUP, _GROUP, _MASK, _OTHERS = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
_PASS: Final = 0o1
_CHECK_SECONDS: Final = 30


class ServerAccount:
    """The account under which root runs the server."""

    def __init__(self, name: str) -> None:
        self._user = pwd.getpwnam(name)

    @property
    def groups(self) -> list[int]:
        """The supplementary groups of the server's processes."""
        return [*os.getgroups(), self._user.pw_gid]

    def let_reach(self, path: Path) -> None:
        """Let the account pass through all folders above a path. Raises `EmbeddedPostgresError`."""
        for folder in dict.fromkeys((*reversed(path.resolve().parents), *reversed(path.absolute().parents))):
            if self._can_pass(folder):
                continue
            try:
                if not _add_to_acl(folder, self._user.pw_uid):
                    self._give_own_group(folder)
            except OSError as error:
                raise EmbeddedPostgresError(
                    f"Postgres cannot run as root, and its account {self._user.pw_name} cannot pass through "
                    f"{folder} to reach {path}. That folder cannot be opened to this account alone "
                    f"({error.strerror}). Run Tidelog as another user, keep the project and its virtual "
                    "environment outside that folder, or set TIDELOG_POSTGRES to a postgresql:// address"
                ) from error

    def _can_pass(self, folder: Path) -> bool:
        everybody = stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH
        if folder.stat().st_mode & everybody == everybody:
            return True
        # A process under another account is a full fork, which slows a large application for a while.
        if _is_opened_by_acl(folder, self._user.pw_uid):
            return True
        check = subprocess.run(  # noqa: S603
            ["/bin/sh", "-c", 'test -x "$1"', "sh", folder],
            user=self._user.pw_uid,
            extra_groups=self.groups,
            cwd="/",
            check=False,
            timeout=_CHECK_SECONDS,
        )
        return check.returncode == 0

    def _give_own_group(self, folder: Path) -> None:
        """Raises `OSError` if that would change what any other account may do."""
        mode, group = stat.S_IMODE(folder.stat().st_mode), self._user.pw_gid
        members = {each.pw_name for each in pwd.getpwall() if each.pw_gid == group}
        members.update(name for each in grp.getgrall() if each.gr_gid == group for name in each.gr_mem)
        if mode & (stat.S_IRWXG | stat.S_ISGID) or members - {self._user.pw_name}:
            raise OSError(errno.ENOTSUP, "its file system has no ACLs")
        os.chown(folder, -1, group)
        folder.chmod(mode | stat.S_IXGRP)


def _is_opened_by_acl(folder: Path, user_id: int) -> bool:
    """Whether the user's own entry in the ACL lets it pass. That entry does not apply to the owner."""
    if not hasattr(os, "getxattr") or folder.stat().st_uid == user_id:
        return False
    try:
        entries = _read_acl(folder)
    except OSError:
        return False
    return bool(entries.get((_USER, user_id), 0) & entries.get((_MASK, _NO_ID), 0) & _PASS)


def _add_to_acl(folder: Path, user_id: int) -> bool:
    """Let a user pass through a folder. False if the system has no ACLs. Raises `OSError`."""
    if not hasattr(os, "setxattr"):
        return False
    try:
        entries = _read_acl(folder)
        # The mask is about to allow passing. That must not revive a permission that it has suppressed.
        mask = entries.get((_MASK, _NO_ID), entries[_OWNING_GROUP, _NO_ID])
        for tag, number in entries:
            if tag in {_USER, _OWNING_GROUP, _GROUP}:
                entries[tag, number] &= mask
        entries[_USER, user_id] = entries.get((_USER, user_id), 0) | _PASS
        entries[_MASK, _NO_ID] = mask | _PASS
        packed = (_ENTRY.pack(tag, allowed, number) for (tag, number), allowed in sorted(entries.items()))
        os.setxattr(folder, _ATTRIBUTE, _HEADER + b"".join(packed))
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return False
    return True


def _read_acl(folder: Path) -> dict[tuple[int, int], int]:
    """The permissions by tag and id. A folder without an ACL has those of its mode."""
    try:
        stored = os.getxattr(folder, _ATTRIBUTE).removeprefix(_HEADER)
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        mode = folder.stat().st_mode
        return {
            (_OWNER, _NO_ID): mode >> 6 & 0o7,
            (_OWNING_GROUP, _NO_ID): mode >> 3 & 0o7,
            (_OTHERS, _NO_ID): mode & 0o7,
        }
    return {(tag, number): allowed for tag, allowed, number in _ENTRY.iter_unpack(stored)}
