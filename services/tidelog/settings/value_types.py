"""Parses and checks the value of a single setting. Its `ValueError` says what the value must be."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from ipaddress import ip_network
from math import inf
from os.path import expanduser, lexists
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias, TypeVar

from pydantic import (
    AfterValidator,
    BeforeValidator,
    ByteSize,
    Field,
    PlainSerializer,
    TypeAdapter,
    ValidationError,
)
from pydantic_settings import NoDecode

from tidelog.log.kafka.options import KAFKA_SCHEME
from tidelog_events.instants import MAX_SECONDS
from tidelog_events.spellings import in_seconds, parse_duration, parse_retention
from tidelog_postgres.address import PostgresAddress, is_postgres
from tidelog_postgres.errors import InvalidAddress

_MAX_PARTITIONS: Final = 10_000
_TOPIC_PREFIX: Final = re.compile(r"[A-Za-z0-9._-]{1,100}", re.ASCII)
_PATH: Final = re.compile(r"(/[A-Za-z0-9._~-]+)+", re.ASCII)
_FUNCTION: Final = re.compile(r"[\w.]+:[\w.]+")
_EXTENSION: Final = re.compile(r"""\s*(?!auth\b)([A-Za-z]+)\s*=\s*(["']?+)([!-~][ -~]*?)\2\s*""")
"""A SASL extension, with the characters that brokers accept (RFC 7628). The value may be in quotes."""
POSTGRES_SCHEMES: Final = ("embedded:",)
_LOG_SCHEMES: Final = (*POSTGRES_SCHEMES, KAFKA_SCHEME)
SQLITE_SCHEME: Final = "sqlite:"
_MIN_LOG_RETENTION: Final = 3_600
"""Engines, projectors and observers need the events that were written while they were down."""
_MAX_REPLICAS: Final = 32_767
DAY: Final = 24 * 3_600.0

is_offline: Final = ContextVar("is_offline", default=False)


@contextmanager
def offline() -> Iterator[None]:
    """Settings that are read in this block need no credentials for Kafka, since nothing will connect."""
    token = is_offline.set(True)
    try:
        yield
    finally:
        is_offline.reset(token)


def _read_duration(value: object) -> float:
    return _check_span(in_seconds(value) if isinstance(value, timedelta) else parse_duration(str(value)))


def _read_retention(value: object) -> float:
    return _check_span(parse_retention(value))


def _check_span(seconds: float) -> float:
    if not 0 < seconds <= MAX_SECONDS:
        raise ValueError(f"must be more than 0 and at most {MAX_SECONDS} seconds")
    return seconds


def read_delay(value: object) -> float:
    seconds = in_seconds(value) if isinstance(value, timedelta) else parse_duration(str(value))
    if not 0 <= seconds <= 1:  # after two seconds, the dashboard reports that Postgres is behind
        raise ValueError("must be 0 to 1 seconds")
    return seconds


def read_log_retention(value: object) -> float:
    """Seconds, or `inf` for `forever`. Raises `ValueError`."""
    if value == inf or (isinstance(value, str) and value.strip().lower() == "forever"):
        return inf
    if (seconds := _read_retention(value)) < _MIN_LOG_RETENTION:
        raise ValueError("must be forever, or a duration of at least 1h, such as 90d")
    return seconds


def _read_path(value: str) -> str:
    """The absolute path, in which a leading `~` is the home directory."""
    expanded = expanduser(value)
    # Releases up to 0.6.0 took the tilde literally. The home directory would start an empty installation.
    if expanded != value and lexists(value):
        raise ValueError(
            "its ~ means the home directory, but the path also exists below a folder that is named ~. To use"
            f" that data, write the path as {Path(value).absolute()}. Otherwise, write it as {expanded}"
        )
    return str(Path(expanded).absolute())


def read_address(schemes: tuple[str, ...], value: str) -> str:
    """Check an address of Postgres, or one with one of these schemes."""
    if is_postgres(value):
        try:
            PostgresAddress.parse(value)
        except InvalidAddress as error:
            raise ValueError(error.reason) from None
        return value.strip()
    if any(value.startswith(scheme) and value != scheme for scheme in schemes):
        scheme, colon, path = value.partition(":")
        return f"{scheme}:{_read_path(path)}" if scheme + colon == "embedded:" else value
    raise ValueError(f"must start with {' or '.join(('postgresql://', *schemes))}, followed by an address")


def read_log(value: str) -> str:
    if value.startswith(SQLITE_SCHEME) and value != SQLITE_SCHEME:
        return SQLITE_SCHEME + _read_path(value.removeprefix(SQLITE_SCHEME))
    return read_address(_LOG_SCHEMES, value)


def _read_outboxes(value: object) -> object:
    # Not at each comma: an address may have several hosts.
    return (
        re.split(r"\s*,\s*(?=postgres(?:ql)?(?:\+\w+)?://|host\s*=)", value.strip())
        if isinstance(value, str)
        else value
    )


def _reject_bool(value: object) -> object:
    if isinstance(value, bool):  # pydantic would accept it as 0 or 1
        raise ValueError("must be a whole number")  # noqa: TRY004 - pydantic only reports ValueErrors
    return value


def check_prefix(value: str) -> str:
    if _TOPIC_PREFIX.fullmatch(value) is None:
        raise ValueError("must be 1 to 100 characters of A-Z a-z 0-9 . _ -")
    return value


def _read_file(value: str) -> str:
    if not Path(value).is_file() and not is_offline.get():
        raise ValueError("this file does not exist, or is in a closed folder")
    return value


def check_session_timeout(seconds: float) -> float:
    if not 1 <= seconds <= DAY:  # members send two heartbeats a second
        raise ValueError("must be between 1s and 1d")
    return seconds


def _check_not_empty(value: str) -> str:
    if not value:
        raise ValueError("must not be empty; remove it if you do not need it")
    return value


def check_token_provider(value: object) -> object:
    if value is None or callable(value) or (isinstance(value, str) and _FUNCTION.fullmatch(value)):
        return value
    raise ValueError("must name a function that returns the token, such as shop.kafka:token")


def read_extensions(value: object) -> tuple[tuple[str, str], ...]:
    with suppress(TypeError, ValueError):
        if isinstance(value, str):
            pairs = [each.split("=", 1) for each in value.split(",") if each.strip()]
            value = json.loads(value) if value.lstrip().startswith("{") else pairs
        given = TypeAdapter(list[tuple[str, str | int]]).validate_python(
            value.items() if isinstance(value, Mapping) else value or ()
        )
        found = {each[1]: each[3] for name, text in given if (each := _EXTENSION.fullmatch(f"{name}={text}"))}
        if len(found) == len(given):
            return tuple(found.items())
    raise ValueError(
        "must be pairs such as logicalCluster=lkc-1,identityPoolId=pool-2, with values in ASCII and with"
        " different names that have only letters and are not `auth`"
    )


def _read_names(value: object) -> object:
    return tuple(filter(None, re.split(r"[\s,]+", value))) if isinstance(value, str) else value


def check_path(value: str) -> str:
    if value and _PATH.fullmatch(value) is None:
        raise ValueError("must be a path such as /ops/jobs, without a slash at its end")
    return value


def check_trace_url(value: str) -> str:
    if value and not (value.startswith(("https://", "http://")) and "{trace_id}" in value):
        raise ValueError("must be an address with {trace_id} in it")
    return value


def _check_url(value: str) -> str:
    if not value.startswith(("https://", "http://")):
        raise ValueError("must be an address that starts with https://")
    return value


def check_networks(value: tuple[str, ...]) -> tuple[str, ...]:
    for text in value:
        ip_network(text)  # its ValueError names the text
    return value


def read_value_store(value: object) -> str | None:
    text = "" if value is None else str(value).strip()
    if text.lower() in {"", "off", "false", "none"}:
        return None
    if text.lower() in {"postgres", "postgresql"}:
        return "postgres"
    if is_postgres(text) or ("://" not in text and not text.startswith("/")):
        raise ValueError("must be `postgres`, an absolute path, or a URL such as s3://bucket/folder")
    try:
        from fsspec import available_protocols
    except ImportError:
        raise ValueError("needs fsspec: pip install fsspec") from None
    protocol = "file" if text.startswith("/") else text.partition(":")[0]
    if protocol == "memory" or protocol not in available_protocols():
        raise ValueError(f"fsspec has no shared file system with the protocol {protocol!r}")
    return text


def read_value_limit(value: object) -> int:
    with suppress(ValidationError):
        if 2**16 <= (size := int(TypeAdapter(ByteSize).validate_python(value))) <= 2**28:
            return size
    raise ValueError("must be a size from 64KiB to 256MiB")


T = TypeVar("T")
if TYPE_CHECKING:
    Converted: TypeAlias = T | Any
    """A setting that has this type, but may be given in another form, such as `"1h"` for 3,600 seconds.

    Type checkers derive the arguments of `Settings` from its fields, and know nothing of their validators.
    """
else:
    Converted = Annotated[T, "converted"]

Outboxes = Annotated[
    Converted[tuple[Annotated[str, AfterValidator(lambda value: read_address((), value))], ...]],
    NoDecode,
    BeforeValidator(_read_outboxes),
    Field(repr=False),
]
Names = Annotated[Converted[tuple[str, ...]], NoDecode, BeforeValidator(_read_names)]
PartitionCount = Annotated[int, BeforeValidator(_reject_bool), Field(ge=1, le=_MAX_PARTITIONS)]
Duration = Annotated[Converted[float], BeforeValidator(_read_duration)]
_WITH_UNIT: Final = PlainSerializer(lambda seconds: "forever" if seconds == inf else f"{seconds:f}s")
RetentionTime = Annotated[
    Converted[float], BeforeValidator(_read_retention), _WITH_UNIT, Field(validate_default=False)
]
"""A duration after which something is deleted. Only its default is a number."""
LogRetention = Annotated[Converted[float], BeforeValidator(read_log_retention), _WITH_UNIT]
AbsolutePath = Annotated[
    Converted[str],
    BeforeValidator(lambda value: str(value) if isinstance(value, Path) else value),
    AfterValidator(_read_path),
]
File = Annotated[AbsolutePath, AfterValidator(_read_file)]
Url = Annotated[str, AfterValidator(_check_url)]
Text = Annotated[str, AfterValidator(_check_not_empty)]
ReplicaCount = Annotated[int, BeforeValidator(_reject_bool), Field(ge=1, le=_MAX_REPLICAS)]
