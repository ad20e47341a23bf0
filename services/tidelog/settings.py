"""The settings, from environment variables and `tidelog.toml` (docs/contract/operations.md)."""

from __future__ import annotations

import json
import logging
import os
import re
import tomllib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from difflib import get_close_matches
from ipaddress import ip_network
from math import inf
from pathlib import Path
from typing import Annotated, Final, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    ByteSize,
    Field,
    ModelWrapValidatorHandler,
    TypeAdapter,
    ValidationError,
    model_validator,
)
from pydantic_settings import (
    BaseSettings,
    InitSettingsSource,
    NoDecode,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
)

from tidelog.core.state.retention import Retention
from tidelog.log.kafka.options import (
    KAFKA_SCHEME,
    SESSION_SECONDS,
    Compression,
    KafkaOptions,
    KafkaReplication,
    KafkaSecurity,
    Mechanism,
    Protocol,
    TokenProvider,
    WrongKafkaOptions,
)
from tidelog.log.topics import DEFAULT_PARTITIONS, DEFAULT_PREFIX, Topics
from tidelog_events.errors import TidelogError
from tidelog_events.instants import MAX_SECONDS, from_seconds
from tidelog_events.spellings import decode_text, in_seconds, parse_duration
from tidelog_projections.errors import InvalidAddress
from tidelog_projections.postgres.address import PostgresAddress, is_postgres
from tidelog_projections.tables.history import History

_logger = logging.getLogger(__name__)

SETTINGS_FILE: Final = "tidelog.toml"
PREFIX: Final = "TIDELOG_"
_TESTS_PREFIX: Final = "TIDELOG_TEST_"
_ENV_FILE: Final = ".env"
_ENV_LINE: Final = re.compile(
    rf"""^[ \t]*(?:export[ \t]+)?((?!{_TESTS_PREFIX}){PREFIX}\w+)[ \t]*=[ \t]*(?!""|'')[^\s#]""",
    re.MULTILINE | re.IGNORECASE,
)
"""A line that gives one of our variables a value."""
_SERVICE_LINK: Final = re.compile(
    r"_(?:SERVICE_HOST=|SERVICE_PORT(?:_\w+)?=|PORT=(?:tcp|udp|sctp)://|PORT_\d+_(?:TCP|UDP|SCTP)[_=])"
)
"""Matches `NAME=value` of a variable that Kubernetes sets for a Service such as `tidelog-monitor`."""
_MAX_PARTITIONS: Final = 10_000
_SWITCH: Final = {"on": True, "true": True, "off": False, "false": False}
_TOPIC_PREFIX: Final = re.compile(r"[A-Za-z0-9._-]{1,100}", re.ASCII)
_PATH: Final = re.compile(r"(/[A-Za-z0-9._~-]+)+", re.ASCII)
_FUNCTION: Final = re.compile(r"[\w.]+:[\w.]+")
_EXTENSION: Final = re.compile(r"""\s*(?!auth\b)([A-Za-z]+)\s*=\s*(["']?+)([!-~][ -~]*?)\2\s*""")
"""A SASL extension, with the characters that brokers accept (RFC 7628). The value may be in quotes."""
_POSTGRES_SCHEMES: Final = ("embedded:",)
_LOG_SCHEMES: Final = (*_POSTGRES_SCHEMES, KAFKA_SCHEME)
_SQLITE_SCHEME: Final = "sqlite:"
_MIN_LOG_RETENTION: Final = 3_600
"""Engines, projectors and observers need the events that were written while they were down."""
_MAX_REPLICAS: Final = 32_767
_SECRET: Final = frozenset(
    {"postgres", "log", "outbox", "large_values", "kafka_sasl_password", "kafka_sasl_token_provider"}
    | {"kafka_sasl_extensions"}
)
"""Settings that may contain a password. Their values never appear in messages."""


class SettingsError(TidelogError):
    """Settings are invalid. The message names each variable or key, and says what it must be."""


class Project(ABC):
    """The settings of a web framework, as a further source. `tidelog.django` has one.

    Attributes:
        place: where users write them, for messages.
    """

    place: str

    @abstractmethod
    def given(self) -> dict[str, object]:
        """Values by field. They override the file, and variables override them."""

    @abstractmethod
    def defaults(self) -> dict[str, object]:
        """Values by field, unless another source has them."""

    @abstractmethod
    def outboxes(self, postgres: str, named: tuple[str, ...]) -> list[str]:
        """The project's databases that need an outbox, besides the `named` ones."""

    @abstractmethod
    def complete(self, app: object) -> None:
        """Add the jobs that the project declares elsewhere to an `App`. Raises `SettingsError`."""

    @abstractmethod
    def is_off_limits(self, installation: Settings) -> bool:
        """Whether the project's tests run, and this Postgres is none of their databases."""


def _no_project() -> Project | None:
    return None


_find_project: Callable[[], Project | None] = _no_project


def use_project(find: Callable[[], Project | None]) -> None:
    """From now on, call this whenever settings are read in this process."""
    global _find_project
    _find_project = find


def current_project() -> Project | None:
    """The project of this process, if it has one."""
    return _find_project()


def _read_duration(value: object) -> float:
    seconds = in_seconds(value) if isinstance(value, timedelta) else parse_duration(str(value))
    if not 0 < seconds <= MAX_SECONDS:
        raise ValueError(f"must be more than 0 and at most {MAX_SECONDS} seconds")
    return seconds


def _read_delay(value: object) -> float:
    seconds = in_seconds(value) if isinstance(value, timedelta) else parse_duration(str(value))
    if not 0 <= seconds <= 1:  # after two seconds, the dashboard reports that Postgres is behind
        raise ValueError("must be 0 to 1 seconds")
    return seconds


def read_log_retention(value: object) -> float:
    """Seconds, or `inf` for `forever`. Raises `ValueError`."""
    if value == inf or (isinstance(value, str) and value.strip().lower() == "forever"):
        return inf
    with suppress(ValueError):
        if (seconds := _read_duration(value)) >= _MIN_LOG_RETENTION:
            return seconds
    raise ValueError("must be forever, or a duration of at least 1h, such as 90d")


def _read_switch(value: object) -> object:
    if isinstance(value, str) and value.strip().lower() in _SWITCH:
        return _SWITCH[value.strip().lower()]
    if isinstance(value, bool):
        return value
    raise ValueError("must be on or off")


def _read_address(schemes: tuple[str, ...], value: str) -> str:
    """Check an address of Postgres, or one with one of these schemes."""
    if is_postgres(value):
        try:
            PostgresAddress.parse(value)
        except InvalidAddress as error:
            raise ValueError(error.reason) from None
        return value.strip()
    if any(value.startswith(scheme) and value != scheme for scheme in schemes):
        scheme, colon, path = value.partition(":")
        return f"{scheme}:{Path(path).absolute()}" if scheme + colon == "embedded:" else value
    raise ValueError(f"must start with {' or '.join(('postgresql://', *schemes))}, followed by an address")


def _read_log(value: str) -> str:
    is_sqlite = value.startswith(_SQLITE_SCHEME) and value != _SQLITE_SCHEME
    return value if is_sqlite else _read_address(_LOG_SCHEMES, value)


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


def _check_prefix(value: str) -> str:
    if _TOPIC_PREFIX.fullmatch(value) is None:
        raise ValueError("must be 1 to 100 characters of A-Z a-z 0-9 . _ -")
    return value


def _read_file(value: str) -> str:
    if not Path(value).is_file() and not _is_offline.get():
        raise ValueError("this file does not exist")
    return str(Path(value).absolute())


def _check_session_timeout(seconds: float) -> float:
    if not 1 <= seconds <= _DAY:  # members send two heartbeats a second
        raise ValueError("must be between 1s and 1d")
    return seconds


def _check_not_empty(value: str) -> str:
    if not value:
        raise ValueError("must not be empty; remove it if you do not need it")
    return value


def _check_token_provider(value: object) -> object:
    if value is None or callable(value) or (isinstance(value, str) and _FUNCTION.fullmatch(value)):
        return value
    raise ValueError("must name a function that returns the token, such as shop.kafka:token")


def _read_extensions(value: object) -> tuple[tuple[str, str], ...]:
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


def _check_path(value: str) -> str:
    if value and _PATH.fullmatch(value) is None:
        raise ValueError("must be a path such as /ops/jobs, without a slash at its end")
    return value


def _check_trace_url(value: str) -> str:
    if value and not (value.startswith(("https://", "http://")) and "{trace_id}" in value):
        raise ValueError("must be an address with {trace_id} in it")
    return value


def _check_url(value: str) -> str:
    if not value.startswith(("https://", "http://")):
        raise ValueError("must be an address that starts with https://")
    return value


def _check_networks(value: tuple[str, ...]) -> tuple[str, ...]:
    for text in value:
        ip_network(text)  # its ValueError names the text
    return value


Outboxes = Annotated[
    tuple[Annotated[str, AfterValidator(lambda value: _read_address((), value))], ...],
    NoDecode,
    BeforeValidator(_read_outboxes),
    Field(repr=False),
]
Names = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_read_names)]
PartitionCount = Annotated[int, BeforeValidator(_reject_bool), Field(ge=1, le=_MAX_PARTITIONS)]
Switch = Annotated[bool, BeforeValidator(_read_switch)]
Duration = Annotated[float, BeforeValidator(_read_duration)]
File = Annotated[str, AfterValidator(_read_file)]
Url = Annotated[str, AfterValidator(_check_url)]
Text = Annotated[str, AfterValidator(_check_not_empty)]
ReplicaCount = Annotated[int, BeforeValidator(_reject_bool), Field(ge=1, le=_MAX_REPLICAS)]

_DAY: Final = 24 * 3_600.0


def _read_value_store(value: object) -> str | None:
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


def _read_value_limit(value: object) -> int:
    with suppress(ValidationError):
        if 2**16 <= (size := int(TypeAdapter(ByteSize).validate_python(value))) <= 2**28:
            return size
    raise ValueError("must be a size from 64KiB to 256MiB")


class Settings(BaseSettings):
    """The settings of Tidelog.

    Each is read from the environment variable `TIDELOG_<NAME>`, or from the key `<name>` of `tidelog.toml` in
    the working directory. Arguments override variables, and variables override the file. An empty variable
    is not set. Unknown names are logged as warnings, and so are those in a file `.env` that nothing has
    loaded. Relative paths become absolute at once, because handlers may change the working directory. A
    Django project with the app `tidelog.django` adds its `TIDELOG` and `DATABASES`.

    Attributes:
        postgres: an address as psql or SQLAlchemy accept it, or `embedded:FOLDER`.
        log: the log's address: like `postgres`, or `kafka://host:port[,host:port]`. Default: the same
            database as `postgres`.
        outbox: other databases in which applications enqueue jobs in their own transactions, as
            `postgresql://` DSNs with commas between them. Projectors forward these jobs to the log.
        prefix: the prefix of all topic names.
        partitions: the partition count of new topics. It cannot be changed later.
        retention_succeeded, retention_cancelled, retention_dead_lettered, retention_quarantined: how long an
            ended job is kept, in seconds, or with a unit: `90m`, `1h30m`, `14d`, `1w`.
        log_retention: how long the log keeps events, with the payloads of purged jobs: `90d`, or `forever`.
            `tidelog init` and `tidelog up` apply it. Default: unchanged; a new log keeps events forever.
        remember: how long the id of a deleted job stays taken, so that the same key does not run it again.
        store: the folder in which engines keep ended jobs, on a local disk. You may delete it while no engine
            runs. The next start then takes longer.
        history: how much of each job's history Postgres keeps.
        archive: whether purged jobs stay readable in Postgres.
        large_values: where values go that are too large for the log: `postgres`, an absolute path, or a URL
            of fsspec such as `s3://bucket/folder`. All processes need the same one.
        large_values_limit: the largest such value, such as `16MiB`. At most 256 MiB.
        large_values_grace: how long a large value stays in its store after the last job that has it. It
            must be longer than any transaction that enqueues one.
        large_values_return_after: how long a failing store may hold more than half of a worker's slots.
            Further jobs are then returned, and repeat their unrecorded work. By default, they all wait.
        large_values_within_timeout: whether the timeout of `get`, `steps`, `wait`, `result` and `call` also
            covers their downloads. By default, each download may take 60 s.
        projection_delay: how long projectors collect events before they write them, 0 to 1 seconds. Your own
            SQL sees changes that much later. Clients and commands do not wait for it.
        kafka_security_protocol: Kafka's `security.protocol`.
        kafka_ca_file: PEM file with trusted certificate authorities. Default: the system's.
        kafka_certificate_file: PEM file with the client certificate, if the brokers require one.
        kafka_key_file: PEM file with its key, if that is in another file.
        kafka_sasl_mechanism: SASL mechanism.
        kafka_sasl_username: SASL user name.
        kafka_sasl_password: SASL password.
        kafka_sasl_token_provider: for OAUTHBEARER: a function that returns a valid token, as
            `module:function`. In Python it may be the function itself.
        kafka_sasl_extensions: for OAUTHBEARER: what is sent with each token, as `name=value,name=value` or
            as a table. Confluent Cloud needs `logicalCluster` and `identityPoolId`.
        kafka_replication_factor: replication factor of new topics. Default: 3, or the number of brokers if
            there are fewer.
        kafka_min_insync_replicas: `min.insync.replicas` of new topics. Default: the replication factor minus
            one, but at least 1.
        kafka_compression: the codec of the batches that this process writes. Every client reads gzip; zstd
            makes them as small in less time.
        kafka_session_timeout: how soon a process that has crashed loses its partitions. Brokers accept what
            is between their `group.min.session.timeout.ms` and `group.max.session.timeout.ms`.
        monitor_access: the file that says who may use the monitor, and has its secret. Created if missing.
        monitor_anonymous: whether users of this machine may see jobs without signing in.
        monitor_sensitive: whether users with the scope `sensitive` may see payloads, outputs and failure
            details. `off` hides them from all users.
        monitor_stable_errors: whether the `type` and `title` of HTTP errors are the same on every Python.
            By default, Python 3.11 and 3.12 give 413, 414 and 422 their older names.
        monitor_hosts: names by which browsers reach the monitor, besides `localhost`, with commas between
            them.
        monitor_prefix: the path of the monitor at a proxy, such as `/ops/jobs`.
        monitor_user_header: the header in which a sign-in proxy sends the user's name, or a signed assertion
            (JWT) with it.
        monitor_groups_header: the header in which it sends the user's groups.
        monitor_trusted_proxies: addresses or networks of the proxies whose headers count, with commas between
            them.
        monitor_jwt_keys: for signed assertions: the address of the proxy's keys (JWKS).
        monitor_jwt_issuer, monitor_jwt_audience: the `iss` and `aud` that an assertion must have.
        trace_url: the address of a trace, with `{trace_id}` in it. The page of a job links there.

    Raises:
        SettingsError: a value is wrong, or the file is not valid TOML.
    """

    model_config = SettingsConfigDict(
        env_prefix=PREFIX, env_ignore_empty=True, extra="ignore", frozen=True, hide_input_in_errors=True
    )

    postgres: Annotated[
        str, AfterValidator(lambda value: _read_address(_POSTGRES_SCHEMES, value)), Field(repr=False)
    ] = "embedded:.tidelog/postgres"
    log: Annotated[
        str,
        AfterValidator(_read_log),
        Field(default_factory=lambda earlier: earlier.get("postgres", ""), repr=False),
    ]
    outbox: Outboxes = ()
    prefix: Annotated[str, AfterValidator(_check_prefix)] = DEFAULT_PREFIX
    partitions: PartitionCount = DEFAULT_PARTITIONS
    retention_succeeded: Duration = _DAY
    retention_cancelled: Duration = _DAY
    retention_dead_lettered: Duration = 14 * _DAY
    retention_quarantined: Duration = 14 * _DAY
    log_retention: Annotated[float, BeforeValidator(read_log_retention)] | None = None
    remember: Duration = 90 * _DAY
    store: Annotated[str, AfterValidator(lambda value: str(Path(value).absolute()))] = ".tidelog/store"
    history: History = History.DETAIL
    archive: Switch = False
    large_values: Annotated[str | None, BeforeValidator(_read_value_store), Field(repr=False)] = None
    large_values_limit: Annotated[int, BeforeValidator(_read_value_limit)] = 16 * 2**20
    large_values_grace: Annotated[Duration, Field(ge=1)] = _DAY
    large_values_return_after: Duration | None = None
    large_values_within_timeout: Switch = False
    projection_delay: Annotated[float, BeforeValidator(_read_delay)] = 0.5
    kafka_security_protocol: Protocol = "PLAINTEXT"
    kafka_ca_file: File | None = None
    kafka_certificate_file: File | None = None
    kafka_key_file: File | None = None
    kafka_sasl_mechanism: Mechanism = "PLAIN"
    kafka_sasl_username: Text | None = None
    kafka_sasl_password: Annotated[Text | None, Field(repr=False)] = None
    kafka_sasl_token_provider: Annotated[
        str | TokenProvider | None, BeforeValidator(_check_token_provider), Field(repr=False)
    ] = None
    kafka_sasl_extensions: Annotated[
        tuple[tuple[str, str], ...], NoDecode, BeforeValidator(_read_extensions), Field(repr=False)
    ] = ()
    kafka_replication_factor: ReplicaCount | None = None
    kafka_min_insync_replicas: ReplicaCount | None = None
    kafka_compression: Annotated[Compression, BeforeValidator(lambda value: str(value).strip().lower())] = (
        "gzip"
    )
    kafka_session_timeout: Annotated[Duration, AfterValidator(_check_session_timeout)] = SESSION_SECONDS
    monitor_access: Annotated[str, AfterValidator(lambda value: str(Path(value).absolute()))] = (
        ".tidelog/monitor.toml"
    )
    monitor_anonymous: Switch = True
    monitor_sensitive: Switch = True
    monitor_stable_errors: Switch = False
    monitor_hosts: Names = ()
    monitor_prefix: Annotated[str, AfterValidator(_check_path)] = ""
    monitor_user_header: Text | None = None
    monitor_groups_header: Text = "X-Forwarded-Groups"
    monitor_trusted_proxies: Annotated[Names, AfterValidator(_check_networks)] = ()
    monitor_jwt_keys: Url | None = None
    monitor_jwt_issuer: Text | None = None
    monitor_jwt_audience: Text | None = None
    trace_url: Annotated[str, AfterValidator(_check_trace_url)] = ""

    _sqlite_log: Path | None = None

    @property
    def sqlite_log(self) -> Path | None:
        """The file in `log = "sqlite:PATH"`, the log of release 0.1.0. `log` is then `postgres`."""
        return self._sqlite_log

    @property
    def kafka(self) -> KafkaOptions | None:
        """The options of the Kafka cluster; None for another log."""
        if not self.log.startswith(KAFKA_SCHEME):
            return None
        return KafkaOptions(
            KafkaSecurity(
                protocol=self.kafka_security_protocol,
                ca_file=self.kafka_ca_file,
                certificate_file=self.kafka_certificate_file,
                key_file=self.kafka_key_file,
                mechanism=self.kafka_sasl_mechanism,
                username=self.kafka_sasl_username,
                password=self.kafka_sasl_password,
                token_provider=self.kafka_sasl_token_provider,
                extensions=self.kafka_sasl_extensions,
            ),
            KafkaReplication(self.kafka_replication_factor, self.kafka_min_insync_replicas),
            self.kafka_compression,
            self.kafka_session_timeout,
        )

    @property
    def outboxes(self) -> tuple[str, ...]:
        """All databases whose jobs are forwarded to the log: `postgres` too, unless it has the log."""
        return self.outbox if self.log == self.postgres else (self.postgres, *self.outbox)

    @property
    def topics(self) -> Topics:
        """The topics of this installation."""
        return Topics(self.prefix)

    @property
    def retention(self) -> Retention:
        """How long ended jobs are kept, for the engine."""
        return Retention(
            succeeded=from_seconds(self.retention_succeeded),
            cancelled=from_seconds(self.retention_cancelled),
            dead_lettered=from_seconds(self.retention_dead_lettered),
            quarantined=from_seconds(self.retention_quarantined),
            remember=from_seconds(self.remember),
        )

    @model_validator(mode="wrap")
    @classmethod
    def _raise_settings_error(cls, given: object, validate: ModelWrapValidatorHandler[Self]) -> Self:
        try:
            settings = validate(given)
        except ValidationError as error:
            raise _settings_error(
                f"{_source_of(str(detail['loc'][0]))}: {_reason(detail['msg'])}"
                for detail in error.errors(include_url=False, include_input=False)
                if detail["type"] != "default_factory_not_called"  # an effect of another error
            ) from None
        _check_kafka(settings)
        _check_sign_in_proxy(settings)
        return settings

    def model_post_init(self, _context: object, /) -> None:
        """Replace a log in SQLite. Warn of unknown names, and of settings that have no effect."""
        keys = _read_settings_file().keys()
        if self.log.startswith(_SQLITE_SCHEME):
            self._sqlite_log = Path(self.log.removeprefix(_SQLITE_SCHEME)).absolute()
            self.__dict__["log"] = self.postgres  # the model is frozen
        if (project := _find_project()) is not None:
            self.__dict__["outbox"] += tuple(project.outboxes(self.postgres, self.outbox))
        _warn_of_unknown(os.environ, keys)
        _warn_of_env_file(self.model_fields_set - keys)
        _warn_of_unused_kafka(self)

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003 - .env files are not read
        file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003 - neither are these
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """The sources. The first one takes precedence."""
        values = _read_settings_file()
        if (project := _find_project()) is not None:
            values = project.defaults() | values | project.given()
        return init_settings, env_settings, InitSettingsSource(settings_cls, values)


def settings_with_store(known: Settings | None = None) -> Settings | None:
    """Return the settings if they name a store of large values, and otherwise None.

    Without `known`, the settings of the process are used. They are validated only if `large_values` is set,
    so a test harness without a store does not need valid settings.
    """
    if known is None:
        names = {
            name.lower().removeprefix(PREFIX.lower())
            for name in os.environ
            if name.upper().startswith(PREFIX)
        }
        with suppress(SettingsError):
            names |= _read_settings_file().keys()
            if (project := _find_project()) is not None:
                names |= project.given().keys()
        if "large_values" not in names:
            return None
        with offline():
            known = Settings()
    return known if known.large_values else None


def _read_settings_file() -> dict[str, object]:
    path = Path(SETTINGS_FILE)
    try:
        return tomllib.loads(decode_text(path.read_bytes())) if path.is_file() else {}
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, OSError) as error:
        raise SettingsError(
            f"{SETTINGS_FILE} is not valid TOML: {error}. Correct or remove the file."
        ) from None


def _warn_of_env_file(given: Iterable[str]) -> None:
    """Warn of variables in `.env` that nothing has loaded. `given` are the fields that are set anyway.

    The file is never read unasked: that would move an existing installation to another database.
    """
    path = Path(_ENV_FILE)
    try:
        text = decode_text(path.read_bytes()) if path.is_file() else ""
    except (OSError, UnicodeDecodeError):
        return
    loaded = {name.upper() for name, value in os.environ.items() if value}
    loaded |= {f"{PREFIX}{field.upper()}" for field in given}
    if ignored := sorted({name.upper() for name in _ENV_LINE.findall(text)} - loaded):
        _logger.warning(
            "%s sets %s, but Tidelog reads this file only when asked. Pass `--env-file %s` to `tidelog`, and "
            "load the file in your application.",
            *(_ENV_FILE, ", ".join(ignored), _ENV_FILE),
        )


def _settings_error(wrong: Iterable[str]) -> SettingsError:
    return SettingsError(f"Invalid settings. {'; '.join(wrong)}. Correct them and start again.")


_is_offline: Final = ContextVar("is_offline", default=False)


@contextmanager
def offline() -> Iterator[None]:
    """Settings that are read in this block need no credentials for Kafka, since nothing will connect."""
    token = _is_offline.set(True)
    try:
        yield
    finally:
        _is_offline.reset(token)


def _check_kafka(settings: Settings) -> None:
    """Raise `SettingsError` for Kafka settings that contradict each other."""
    if _is_offline.get() or not settings.log.startswith(KAFKA_SCHEME):
        return
    wrong: list[str] = []
    protocol, mechanism = settings.kafka_security_protocol, settings.kafka_sasl_mechanism
    if protocol.startswith("SASL"):
        wrong += [
            f"{_names_of(field)} is missing: the security protocol is {protocol} with {mechanism}"
            for field in _credential_fields(settings)
            if getattr(settings, field) is None
        ]
    if settings.kafka_key_file is not None and settings.kafka_certificate_file is None:
        wrong.append(f"{_names_of('kafka_certificate_file')} is missing: there is a key file")
    factor, min_insync = settings.kafka_replication_factor, settings.kafka_min_insync_replicas
    if factor is not None and min_insync is not None and min_insync > factor:
        wrong.append(
            f"{_source_of('kafka_min_insync_replicas')}: must be at most the replication factor, {factor}"
        )
    if not wrong and settings.kafka is not None:
        try:
            settings.kafka.security.ssl_context()
        except WrongKafkaOptions as error:
            files = [field for field in _TLS_FILES if getattr(settings, field) is not None]
            wrong.append(f"{', '.join(map(_source_of, files))}: {str(error).rstrip('.')}")
    if wrong:
        raise _settings_error(wrong)


def _check_sign_in_proxy(settings: Settings) -> None:
    """Raise `SettingsError` if anybody could claim to be any user."""
    if any(getattr(settings, field) is not None for field in _JWT_FIELDS):
        needed, reason = ["monitor_user_header", *_JWT_FIELDS], "signed assertions need it"
    else:
        needed, reason = ["monitor_trusted_proxies"], "anybody could send the user header"
        if settings.monitor_user_header is None:
            return
    if missing := [_names_of(field) for field in needed if not getattr(settings, field)]:
        raise _settings_error(f"{name} is missing: {reason}" for name in missing)


_JWT_FIELDS: Final = ("monitor_jwt_keys", "monitor_jwt_issuer", "monitor_jwt_audience")
_TLS_FILES: Final = ("kafka_ca_file", "kafka_certificate_file", "kafka_key_file")
_PASSWORD_FIELDS: Final = ("kafka_sasl_username", "kafka_sasl_password")
_TOKEN_FIELDS: Final = ("kafka_sasl_token_provider", "kafka_sasl_extensions")
_SASL_FIELDS: Final = ("kafka_sasl_mechanism", *_PASSWORD_FIELDS, *_TOKEN_FIELDS)


def _credential_fields(settings: Settings) -> tuple[str, ...]:
    return _TOKEN_FIELDS if settings.kafka_sasl_mechanism == "OAUTHBEARER" else _PASSWORD_FIELDS


def _warn_of_unused_kafka(settings: Settings) -> None:
    given = sorted(field for field in settings.model_fields_set if field.startswith("kafka_"))
    if not settings.log.startswith(KAFKA_SCHEME):
        _warn_of_unused(given, "the log is not Kafka")
        return
    protocol = settings.kafka_security_protocol
    if "SSL" not in protocol:
        _warn_of_unused([field for field in given if field in _TLS_FILES], f"the protocol is {protocol}")
    if "SASL" not in protocol:
        _warn_of_unused([field for field in given if field in _SASL_FIELDS], f"the protocol is {protocol}")
    else:
        unused = {*_PASSWORD_FIELDS, *_TOKEN_FIELDS}.difference(_credential_fields(settings))
        _warn_of_unused(
            sorted(unused.intersection(given)), f"the mechanism is {settings.kafka_sasl_mechanism}"
        )


def _warn_of_unused(fields: list[str], reason: str) -> None:
    for field in fields:
        _logger.warning("%s has no effect: %s.", _names_of(field), reason)


def _names_of(field: str) -> str:
    project = _find_project()
    return f"{PREFIX}{field.upper()} ({field} in {SETTINGS_FILE if project is None else project.place})"


def _source_of(field: str) -> str:
    variable = f"{PREFIX}{field.upper()}"
    value = {name.upper(): value for name, value in os.environ.items()}.get(variable)
    if not value:
        return _names_of(field)
    return variable if field in _SECRET else f"{variable}={value!r}"


def _reason(message: str) -> str:
    return message.removeprefix("Value error, ").replace("Input should be", "must be", 1)


def _warn_of_unknown(variables: Mapping[str, str], keys: Iterable[str]) -> None:
    known = list(Settings.model_fields)
    for name in sorted(variables):
        upper = name.upper()  # pydantic ignores the case of variables
        is_ours = upper.startswith(PREFIX) and not upper.startswith(_TESTS_PREFIX)
        if is_ours and not _SERVICE_LINK.search(f"{name}={variables[name]}"):
            field = upper.removeprefix(PREFIX).lower()
            _warn_unless_known(f"The environment variable {name}", field, known)
    for key in keys:
        _warn_unless_known(f"The key {key!r} of {SETTINGS_FILE}", key, known)


def _warn_unless_known(what: str, field: str, known: list[str]) -> None:
    if field not in known:
        near = get_close_matches(field, known, 1)
        hint = f" Did you mean {_names_of(near[0])}?" if near else ""
        _logger.warning("%s is not a setting of Tidelog and is ignored.%s", what, hint)
