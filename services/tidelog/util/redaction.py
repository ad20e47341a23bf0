"""Removes credentials from errors that are stored, logged or shown (docs/how-to/logging-and-errors.md).

The messages may come from anyone, so redaction takes linear time: every pattern begins with a fixed word,
looks a bounded distance ahead for a value, and then consumes that value without backtracking.
"""

import logging
import re
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Final, TypeAlias

Redact: TypeAlias = Callable[[str], str]
"""Returns a string without its secrets."""

_logger: Final = logging.getLogger("tidelog.redaction")

_PACKAGES: Final = frozenset({"tidelog", "tidelog_events", "tidelog_postgres", "tidelog_projections"})
_MASK: Final = "***"
_NAMES: Final = (
    "password",
    "passwd",
    "pwd",
    "passphrase",
    "secret",
    "token",
    "credential",
    "credentials",
    "api_key",
    "access_key",
    "account_key",
    "private_key",
    "secret_key",
    "signing_key",
    "session_id",
)
_QUOTE: Final = r"""\\{0,3}["']"""
"""A quotation mark, which may be escaped, as in JSON within a string."""
_ASSIGNS: Final = rf"(?:{_QUOTE}\]?)?[ \t]{{0,8}}(?:=>|=(?!=)|:(?!:)|%3D)[ \t]{{0,8}}"
_QUOTED: Final = (
    r"""[\[(]?b?(?:"(?P<double>(?:\\.|[^"\n])*+)|'(?P<single>(?:\\.|[^'\n])*+)"""
    r"""|\\{1,3}["'](?P<nested>(?:(?!\\{1,3}["']).)*+))"""
)
_WORD: Final = r"""(?P<word>(?:(?![&;,][\w.-]{1,40}=|["'][,:)\]}])\S)++)"""
"""An unquoted value. It ends at a space, the next parameter, or the end of the quotes around it."""
_CLOSING: Final = "\"'.,;)]}>"

_URL: Final = re.compile(r'(?<=://)(?:(?!://)[^\s"<>])++')
_HOST: Final = re.compile(r"(?:\[[^\]]*+\]|[^:/?#@]*+)(?:(?!:)|:(?:\d++|\{\w*+\})?(?![^/?#,;:.')\]}]))")
"""A host, with or without a port. Anything else after a colon is a password."""
_SECRETS: Final = (
    rf"(?i:authorization|cookie){_ASSIGNS}(?:{_QUOTED}|(?P<line>.++))",
    r"(?i:bearer)[ \t]{1,8}(?!tokens?\b|auth)(?P<token>[\w.~+/=-]++)",
    rf"[?&](?i:key|appid|sig|auth|(?:x-amz-|x-goog-)?signature)={_WORD}",
    r"PRIVATE KEY-----(?P<key>(?:(?!-----)[\s\S])++)(?:-----END [A-Z ]{0,20}PRIVATE KEY-----)?",
    r"(?<![\w-])(?P<jwt>eyJ[\w-]{8,}+\.[\w-]++\.[\w-]*+)",
    r"(?<![\w-])(?:[sr]k_(?:live|test)_|gh[opsur]_|github_pat_|xox[abprs]-)(?P<key>[\w-]{10,}+)",
    r"(?<![\w-])tidelog_(?P<token>[\w-]{43})(?![\w-])",
)

_BEFORE_PATHS: Final = (
    r"""://[^\s/?#"'<>]++""",
    r"(?<![\w/.-])[\w-]++(?:\.[\w-]++)++(?=/[^\s/]*+/)",  # a host without a scheme
    r"(?:(?<![a-z])url|Url|URL)\b[^/\n]{1,40}+(?<![\w.~-])",  # `requests` and `http.client` quote no host
    r"(?:GET|POST|PUT|PATCH|DELETE) ",
)
"""What marks a path as that of a URL. Whoever looks for a file needs its whole path."""
_PATH: Final = re.compile(rf"""(?P<before>{"|".join(_BEFORE_PATHS)})(?P<path>/(?!/)[^\s?#"'<>]*+)""")
_NAME_IN_PATH: Final = re.compile(r"%[\dA-Fa-f]{2}|[\w+=~-]{16,}+", re.ASCII)
_WORDS: Final = re.compile(
    r"(?:[a-z]{1,20}+|[A-Z]{1,20}+(?![a-z]))?+(?:[A-Z][a-z]{2,20}+|By|Id|In|Of|On|To)*+\d*+"
)
"""A word, or several in camel case, and a number. Either may be missing."""
_RANDOM_CHARACTERS: Final = 8
"""Fewer characters that form no words are an abbreviation, such as `k8s` or `v1beta1`."""


class Redactor:
    """Replaces credentials in a string with `***`. The default of `App(redact=...)`.

    It finds passwords in URLs, `Authorization` and `Cookie` headers, bearer tokens, JSON web tokens, private
    keys, long random strings in the path of any URL, and the values of names that end in `password`,
    `secret`, `token`, `api_key` and the like. It cannot find a secret that nothing marks as one.

        app = App(redact=Redactor(names=["iban"], patterns=[r"\\b\\d{16}\\b"]))

    Args:
        names: more names whose values are secret, as in `iban=…`, `"iban": "…"` and `--iban …`. Case does not
            matter, and `_` also stands for `-` or nothing.
        patterns: regular expressions whose matches are secret.

    Raises:
        ValueError: a name is empty, or a pattern is invalid.
    """

    def __init__(self, *, names: Iterable[str] = (), patterns: Iterable[str | re.Pattern[str]] = ()) -> None:
        self._names = (*_NAMES, *([names] if isinstance(names, str) else names))
        if not all(name.strip("_- ") for name in self._names):
            raise ValueError("A name to redact is empty.")
        try:
            given = [patterns] if isinstance(patterns, str | re.Pattern) else patterns
            self._patterns = [re.compile(pattern) for pattern in given]
        except re.error as error:
            raise ValueError(f"The pattern {error.pattern!r} is invalid: {error}.") from None

    def __call__(self, text: str) -> str:
        """The text without its secrets."""
        for pattern in self._patterns:
            text = pattern.sub(_MASK, text)
        text = _URL.sub(_without_user, text)
        for pattern in self._secrets:
            text = pattern.sub(_without_value, text)
        return _PATH.sub(_without_tokens, text)

    def __repr__(self) -> str:
        return "Redactor()" if self is DEFAULT_REDACTOR else "Redactor(...)"

    @cached_property
    def _secrets(self) -> list[re.Pattern[str]]:
        """Patterns whose last group is a secret. Compiled on demand, since most processes need none."""
        names = "|".join("[_-]?".join(map(re.escape, re.split("[_-]", name))) for name in self._names)
        named = rf"(?i:{names}){_ASSIGNS}(?:{_QUOTED}|{_WORD})"
        option = rf"--[\w-]{{0,30}}?(?i:{names})(?:{_QUOTE},)? (?!-)(?:{_QUOTED}|{_WORD})"
        return [re.compile(pattern) for pattern in (*_SECRETS, named, option)]


def _without_value(match: re.Match[str]) -> str:
    group = match.lastgroup or 0
    value = match[group].rstrip(_CLOSING) if group == "word" else match[group]
    start = match.start(group) - match.start()
    return f"{match[0][:start]}{_MASK}{match[0][start + len(value) :]}" if value else match[0]


def _without_user(match: re.Match[str]) -> str:
    """What follows `://`, without the password. It may have `/`, `#` or `@` that were not percent-encoded."""
    rest = match[0]
    authority = re.split("[/?#]", rest, maxsplit=1)[0]
    if "@" not in authority and _HOST.match(rest):
        return rest
    user, colon, _ = authority.partition("@")[0].partition(":")
    if not colon:  # a token in place of the user
        return f"{_MASK}{rest[authority.rindex('@') :]}" if "@" in authority else rest
    if "@" in rest:
        return f"{user}:{_MASK}{rest[rest.rindex('@') :]}"
    is_truncated = match.end() == len(match.string)
    return f"{user}:{_MASK}" if is_truncated else rest


def _without_tokens(match: re.Match[str]) -> str:
    """A path without its random parts, which may be secrets, as in a webhook."""
    path = _NAME_IN_PATH.sub(lambda name: _MASK if _is_random(name[0]) else name[0], match["path"])
    return match["before"] + path


def _is_random(name: str) -> bool:
    unreadable = [part for part in re.split("[_+=~-]", name) if not _WORDS.fullmatch(part)]
    return sum(map(len, unreadable)) >= _RANDOM_CHARACTERS


DEFAULT_REDACTOR: Final = Redactor()


class RedactionFailed(Exception):
    """The application's function raised, or did not return a string. No part of its input may be used."""


def apply(redact: Redact, text: str) -> str:
    """Call the application's function. Raises `RedactionFailed`."""
    try:
        result: object = redact(text)
        if isinstance(result, str):
            return result.encode(errors="backslashreplace").decode()
        problem = f"returned {type(result).__name__}, not str"
    except BaseException as error:  # noqa: BLE001  the application's code
        problem = f"raised {type(error).__name__}"  # its message may quote the text
    _logger.warning(
        "The function in App(redact=...) %s, so its input is left out. Fix the function.", problem
    )
    raise RedactionFailed


class WithoutMessages:
    """The `Redact` of an application with encryption, for what is not encrypted, such as logs and spans.

    The messages and notes of exceptions may quote any value of a job, so they are left out.
    """

    def __init__(self, redact: Redact) -> None:
        self._redact = redact

    def __call__(self, text: str) -> str:
        return self._redact(text)


def apply_to_message(redact: Redact, text: str) -> str:
    """As `apply`, for the message or a note of an exception."""
    return "" if isinstance(redact, WithoutMessages) else apply(redact, text)


def redacted(redact: Redact, text: str, fallback: str) -> str:
    """The text without its secrets, or `fallback` if the application's function fails."""
    try:
        return apply(redact, text)
    except RedactionFailed:
        return fallback


def is_ours(name: object) -> bool:
    """Whether the name of a module or a logger is one of Tidelog's."""
    return isinstance(name, str) and name.partition(".")[0] in _PACKAGES
