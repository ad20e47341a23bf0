"""Who may do what: scopes, and the file with tokens, users and groups.

A grant is a string such as `view requeue cancel:mail,billing-*`: scopes with spaces between them, each for
all queues or for some. The scopes that create jobs can also name job types: `enqueue:send-*@mail`.
"""

import hashlib
import logging
import os
import re
import secrets
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import reduce
from pathlib import Path
from typing import Any, Final, Literal, Self, TypeAlias

from tidelog.util.private import create_folder, protect_own_folder
from tidelog_events.bounds import MAX_ACTOR_CHARS
from tidelog_events.errors import TidelogError
from tidelog_events.spellings import NotUtf8, decode_text

_logger = logging.getLogger("tidelog.monitor.access")

_PATTERN: Final = re.compile(r"(?:[\w.:/*-]{1,128}@)?[A-Za-z0-9._*-]{1,100}")
"""A pattern of queues, optionally preceded by a pattern of job types and `@`."""
_TOKEN_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,100}", re.ASCII)
_SECRET_BYTES: Final = 32
_UNREADABLE: Final = (-1,)
"""Differs from every version of the file, so that the next request reads it again."""
_ALL: Final = "all"
_EVERY_QUEUE: Final = ("*",)

Channel: TypeAlias = Literal["web", "api", "mcp"]


class MonitorError(TidelogError):
    """The monitor cannot start: its address, a grant or the access file is wrong."""


class Scope(StrEnum):
    """What a user may do."""

    VIEW = "view"
    SENSITIVE = "sensitive"
    """See payloads, outputs, tracebacks and whole errors, and filter by them."""
    ENQUEUE = "enqueue"
    CANCEL = "cancel"
    REQUEUE = "requeue"
    RERUN = "rerun"
    """Enqueue copies of jobs that have ended, even if they succeeded."""
    QUEUES = "queues"
    SCHEDULES = "schedules"
    OBSERVERS = "observers"
    METRICS = "metrics"
    ERASE = "erase"


_CREATING: Final = frozenset({Scope.ENQUEUE, Scope.SCHEDULES})
"""The scopes with which a user chooses the type of a job."""


@dataclass(frozen=True, slots=True)
class Grants:
    """Scopes, each with the patterns to which it applies: `QUEUE` or `TYPE@QUEUE`."""

    scopes: tuple[tuple[Scope, tuple[str, ...]], ...] = ()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a grant. `all` means all scopes. Raises `MonitorError`."""
        patterns: dict[Scope, tuple[str, ...]] = {}
        for part in text.split():
            name, colon, queues = part.partition(":")
            names = list(Scope) if name == _ALL else [name]
            chosen = tuple(queues.split(",")) if colon else _EVERY_QUEUE
            if not all(map(_PATTERN.fullmatch, chosen)):
                raise MonitorError(
                    f"{part!r} must name queues after the colon, or job types with their queues: "
                    "cancel:mail,billing-* or enqueue:send-*@mail"
                )
            if "@" in queues and name not in _CREATING:
                raise MonitorError(f"{part!r} names a job type, which only enqueue and schedules can do")
            for each in names:
                if each not in set(Scope):
                    raise MonitorError(f"{name!r} is not a scope. Use {', '.join(Scope)}, or {_ALL}")
                patterns[Scope(each)] = (*patterns.get(Scope(each), ()), *chosen)
        return cls(tuple((scope, patterns[scope]) for scope in Scope if scope in patterns))

    def __or__(self, other: Grants) -> Grants:
        """The scopes of both."""
        return Grants.parse(f"{self} {other}")

    def allows(self, scope: Scope, queue: str | None = None) -> bool:
        """Whether the scope is granted for some job type in a queue, or in all queues if it is None."""
        return bool(self._job_types(scope, queue))

    def allows_job_type(self, scope: Scope, queue: str | None, wire_name: str | None) -> bool:
        """Whether the scope is granted for a job type in a queue. None stands for all of them."""
        return any(_matches(wire_name, pattern) for pattern in self._job_types(scope, queue))

    def queues(self, scope: Scope) -> list[str]:
        """The patterns of the queues for which the scope is granted."""
        return [pattern.rpartition("@")[2] for pattern in dict(self.scopes).get(scope, ())]

    def _job_types(self, scope: Scope, queue: str | None) -> list[str]:
        """The patterns of the job types for which the scope is granted in a queue."""
        parts = (pattern.rpartition("@") for pattern in dict(self.scopes).get(scope, ()))
        return [types or "*" for types, _, queues in parts if _matches(queue, queues)]

    def without(self, scope: Scope) -> Grants:
        """These grants without one scope."""
        return Grants(tuple(pair for pair in self.scopes if pair[0] is not scope))

    def __str__(self) -> str:
        return " ".join(
            scope.value if "*" in patterns else f"{scope}:{','.join(patterns)}"
            for scope, patterns in self.scopes
        )


def _matches(name: str | None, pattern: str) -> bool:
    return pattern == "*" or (name is not None and fnmatchcase(name, pattern))


ALL: Final = Grants.parse(_ALL)
VIEW: Final = Grants.parse(Scope.VIEW)
NOTHING: Final = Grants()


@dataclass(frozen=True, slots=True)
class Access:
    """Who sends a request, and what they may do.

    Attributes:
        name: the name of the user or token; `anonymous` without sign-in.
        grants: what they may do.
        channel: how they came. Part of the actor in the audit table. Only `web` needs CSRF tokens: other web
            sites can make a browser send its cookies, but not a token in a header.
        session: the id in the session cookie. Empty if they were identified in another way.
        is_signed_in: whether the name is known.
        sees_messages: whether they see more of an error than its class, without the scope `sensitive`.
        advice: how to get a scope that they lack. `{scope}` stands for its name.
    """

    name: str
    grants: Grants
    channel: Channel = "web"
    session: str = ""
    is_signed_in: bool = True
    sees_messages: bool = True
    advice: str = "An operator of `tidelog monitor` can grant it."

    @classmethod
    def of(cls, name: str, scopes: str, channel: Channel = "web") -> Self:
        """A user of an application that mounts the monitor: `Access.of("ann", "view requeue:mail")`."""
        return cls(name, Grants.parse(scopes), channel, advice="An operator of this site can grant it.")

    def allows(self, scope: Scope | str, queue: str | None = None) -> bool:
        """Whether the user has a scope for a queue, or for all queues if it is None."""
        return self.grants.allows(Scope(scope), queue)

    def refusal(self, scope: Scope, where: str) -> str:
        """The message for a scope that the user lacks for some queues or job types, with how to get it."""
        advice = self.advice.format(scope=scope)
        return f"{self.name} does not have the scope `{scope}` for {where}. {advice}"

    @property
    def owner(self) -> str:
        """The session, or the user without one. CSRF tokens and the limit on streams belong to it."""
        return self.session or self.name

    @property
    def actor(self) -> str:
        """The name for the audit table, such as `ann (web)`."""
        suffix = f" ({self.channel})"
        return self.name[: MAX_ACTOR_CHARS - len(suffix)] + suffix


@dataclass(frozen=True, slots=True)
class Token:
    """A token in the access file. The file has only its hash."""

    name: str
    grants: Grants
    sha256: str
    expires: datetime | None

    def is_valid(self) -> bool:
        """Whether it has not expired."""
        return self.expires is None or datetime.now(UTC) < self.expires


@dataclass(frozen=True, slots=True)
class AccessRules:
    """The content of the access file.

    Attributes:
        secret: signs sessions and sign-in links. All replicas of the monitor need the same one.
        tokens: the tokens, by their SHA-256.
        users, groups: what a sign-in proxy's users and groups may do.
        is_usable: False while the file is invalid or gone. Then it lets nobody in.
    """

    secret: bytes
    tokens: Mapping[str, Token] = field(default_factory=dict)
    users: Mapping[str, Grants] = field(default_factory=dict)
    groups: Mapping[str, Grants] = field(default_factory=dict)
    is_usable: bool = True

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read the file's text. Raises `MonitorError`."""
        try:
            content = tomllib.loads(text)
        except tomllib.TOMLDecodeError as error:
            raise MonitorError(f"it is not valid TOML: {error}") from None
        secret = content.pop("secret", None)
        if not isinstance(secret, str) or len(secret) < _SECRET_BYTES:
            raise MonitorError(f"`secret` must be a random string of at least {_SECRET_BYTES} characters")
        tables = {name: content.pop(name, {}) for name in ("tokens", "users", "groups")}
        if content or not all(isinstance(table, dict) for table in tables.values()):
            raise MonitorError(
                "it may have only `secret`, and the tables [tokens.NAME], [users] and [groups]"
            )
        tokens = [_read_token(name, entry) for name, entry in tables["tokens"].items()]
        return cls(
            secret.encode(),
            {token.sha256: token for token in tokens},
            _read_grants(tables["users"]),
            _read_grants(tables["groups"]),
        )

    def token(self, text: str) -> Token | None:
        """The token that a client has sent, or None if it is unknown or has expired."""
        # Found by the hash of a random string, so the timing reveals nothing about other tokens.
        found = self.tokens.get(digest(text))
        return found if found is not None and found.is_valid() else None

    def grants_of(self, user: str, groups: Iterable[str]) -> Grants:
        """What a user of the sign-in proxy may do: the scopes of the user and of all groups, or `view`."""
        listed = [_listed(self.users, user), *(_listed(self.groups, group) for group in set(groups))]
        granted = sorted({grants for grants in listed if grants is not None}, key=str)
        return reduce(Grants.__or__, granted) if granted else VIEW


def _listed(table: Mapping[str, Grants], name: str) -> Grants | None:
    """The grants of a user or group. None if the name is not listed in any spelling.

    Email addresses are the same in upper and lower case. Another variant of a listed name may or may not be
    the same person. So it gets neither their scopes nor the default, which may allow more.
    """
    if name in table:
        return table[name]
    variants = {part.strip().casefold() for part in (name, *name.split(","))}  # proxies join repeated headers
    for listed, grants in table.items():
        if listed.casefold() in variants:
            is_same = "@" in name and (listed + name).isascii() and listed.lower() == name.lower()
            return grants if is_same else NOTHING
    return None


def digest(token: str) -> str:
    """The SHA-256 of a token, as in the access file."""
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()


def _read_token(name: str, entry: Any) -> Token:
    if not isinstance(entry, dict) or not entry.keys() <= {"scopes", "sha256", "expires"}:
        raise MonitorError(f"[tokens.{name}] needs `sha256`, and may have `scopes` and `expires`")
    sha256, scopes, expires = entry.get("sha256"), entry.get("scopes", Scope.VIEW.value), entry.get("expires")
    if not isinstance(sha256, str) or re.fullmatch(r"[0-9a-f]{64}", sha256) is None:
        raise MonitorError(f"`sha256` of [tokens.{name}] must have 64 hexadecimal digits")
    if expires is not None and (not isinstance(expires, datetime) or expires.tzinfo is None):
        raise MonitorError(f"`expires` of [tokens.{name}] must be a time such as 2027-01-31T00:00:00Z")
    return Token(name, _read_grant(name, scopes), sha256, expires)


def _read_grant(name: str, scopes: Any) -> Grants:
    if not isinstance(scopes, str):
        raise MonitorError(f"the scopes of {name!r} must be a string such as 'view requeue cancel:mail'")
    return Grants.parse(scopes)


def _read_grants(table: Mapping[str, Any]) -> dict[str, Grants]:
    return {name: _read_grant(name, scopes) for name, scopes in table.items()}


class AccessFile:
    """The access file, read again when it changes.

    Args:
        path: where the file is. It is created when it is first needed. If that is not possible, sessions end
            when the process does.
    """

    def __init__(self, path: str) -> None:
        self.path = Path(path)
        self._version: tuple[int, ...] | None = None
        self._new_secret = secrets.token_urlsafe(_SECRET_BYTES)
        self._rules = AccessRules(self._new_secret.encode())

    def rules(self) -> AccessRules:
        """The current rules. While the file is invalid or gone, rules that let nobody in.

        Raises:
            MonitorError: the file is malformed, and was never read.
        """
        if self._version is None:
            protect_own_folder(self.path)
        if self._version is None and not self.path.exists():
            self._create()
        try:
            status = self.path.stat()
            version: tuple[int, ...] = (status.st_mtime_ns, status.st_ctime_ns, status.st_size, status.st_ino)
        except OSError:
            version = ()
        if version != self._version:
            try:
                self._rules = AccessRules.parse(decode_text(self.path.read_bytes()))
            except (MonitorError, OSError, NotUtf8) as error:
                if self._version is None:
                    raise MonitorError(
                        f"{self.path} cannot be used: {error}. Correct or delete it."
                    ) from None
                if self._version != _UNREADABLE:
                    _logger.warning(
                        "%s cannot be used: %s. Until it is corrected, no token, session or user of a proxy "
                        "is accepted.",
                        self.path,
                        error,
                    )
                self._rules = AccessRules(secrets.token_bytes(_SECRET_BYTES), is_usable=False)
                if isinstance(error, OSError) and version:  # perhaps transient, such as too many open files
                    version = _UNREADABLE
            self._version = version
        return self._rules

    def add_token(self, name: str, scopes: str, expires: datetime | None) -> str:
        """Create a token and return it. The file gets only its hash. Raises `MonitorError`."""
        if _TOKEN_NAME.fullmatch(name) is None:
            raise MonitorError(f"The name {name!r} must have 1 to 100 characters of A-Z a-z 0-9 _ -.")
        grants = Grants.parse(scopes)
        if grants == NOTHING:
            raise MonitorError("A token without scopes could do nothing. Name some, such as `view`.")
        if any(token.name == name for token in self.rules().tokens.values()):
            raise MonitorError(
                f"{self.path} has a token {name} already. Delete its lines, or use another name."
            )
        token = f"tidelog_{secrets.token_urlsafe(_SECRET_BYTES)}"
        lines = ["", f"[tokens.{name}]", f'scopes = "{grants}"', f'sha256 = "{digest(token)}"']
        lines += [] if expires is None else [f"expires = {expires.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"]
        try:
            with self.path.open("a", encoding="utf-8") as file:
                file.write("\n".join(lines) + "\n")
        except OSError as error:
            raise MonitorError(f"The token cannot be added to {self.path}: {error}.") from None
        return token

    def _create(self) -> None:
        """Create the file with a new secret, unless another process has just done so."""
        written = self.path.with_name(f"{self.path.name}.{os.getpid()}")
        try:
            create_folder(self.path.parent)
            written.touch(0o600)
            written.write_text(
                "# Who may use `tidelog monitor`. All its replicas need the same file.\n"
                f'secret = "{self._new_secret}"\n',
                encoding="utf-8",
            )
            with suppress(FileExistsError):
                self.path.hardlink_to(written)  # unlike a rename, it never replaces a file
            written.unlink()
        except OSError as error:
            self._version = ()  # do not try again at each request
            _logger.warning(
                "%s cannot be created (%s). When this process restarts, users must sign in again.",
                self.path,
                error,
            )
