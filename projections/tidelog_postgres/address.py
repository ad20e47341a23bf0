"""Parses the address of a Postgres database: a URL as for psql or SQLAlchemy, or `host=… dbname=…`.

No message has any part of a password. In an address that does not parse, any word could be one, so errors
quote nothing but the names of known options.
"""

import asyncio
import configparser
import os
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from io import StringIO
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, unquote, unquote_plus, urlencode

from tidelog_events.spellings import NotUtf8, decode_text
from tidelog_postgres.errors import InvalidAddress

_URL: Final = re.compile(r"(postgres(?:ql)?)(?:\+\w+)?://(.*)", re.DOTALL | re.IGNORECASE)
_AUTHORITY: Final = re.compile(r"[^/?]*")
_HOST: Final = re.compile(r"(?:\[([^\]]+)\]|([^:\[\]]*))(?::(.*))?", re.DOTALL)
_KEYWORD: Final = re.compile(r"(\w+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|((?:[^\s'\\]|\\.)(?:[^\s\\]|\\.)*|$))\s*")
_STRAY_PASSWORD: Final = re.compile(r"(?:password|passwd|pwd)\s*[=:]", re.IGNORECASE)
_ENCODE: Final = "In a user name or password, write / as %2F, ? as %3F, @ as %40, & as %26 and % as %25"
_FORMS: Final = "postgresql://user:password@host:5432/database or host=… dbname=…"

_SECRETS: Final = frozenset({"password", "sslpassword"})
_SHOWN: Final = frozenset({"host", "port", "user", "dbname", "service", "sslmode"})
DRIVER_OPTIONS: Final = frozenset(
    """dbname user password passfile sslmode sslcert sslkey sslrootcert sslnegotiation sslcrl
    sslpassword ssl_min_protocol_version ssl_max_protocol_version target_session_attrs krbsrvname gsslib
    """.split()  # noqa: SIM905
)
"""Options that asyncpg understands as libpq does."""
_NUMBERS: Final = frozenset(
    "connect_timeout keepalives keepalives_idle keepalives_interval keepalives_count tcp_user_timeout".split()  # noqa: SIM905
)
_WITHOUT_EFFECT: Final = frozenset(
    """client_encoding fallback_application_name sslcompression sslsni sslkeylogfile gssdelegation
    load_balance_hosts min_protocol_version max_protocol_version async_fallback prepare_threshold
    prepared_statement_cache_size statement_cache_size pgbouncer""".split()  # noqa: SIM905
)
"""Options of libpq and of SQLAlchemy's drivers that protect nothing, and that Tidelog decides for itself."""
_UNSUPPORTED: Final[Mapping[str, frozenset[str]]] = {
    "gssencmode": frozenset({"disable", "prefer"}),
    "sslcertmode": frozenset({"allow"}),
    "replication": frozenset({"0", "false", "off", "no"}),
} | dict.fromkeys(
    """require_auth requirepeer sslcrldir oauth_issuer oauth_client_id oauth_client_secret oauth_scope
    scram_client_key scram_server_key""".split(),  # noqa: SIM905
    frozenset(),
)
"""Options that asyncpg cannot honour, with the values that ask for nothing."""
_CHOICES: Final = {
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "channel_binding": ("disable", "prefer", "require"),
    "target_session_attrs": ("any", "read-write", "read-only", "primary", "standby", "prefer-standby"),
}
_KNOWN: Final = (
    DRIVER_OPTIONS | _NUMBERS | _WITHOUT_EFFECT | {*_UNSUPPORTED, *_CHOICES}
    | {"host", "hostaddr", "port", "database", "ssl", "requiressl", "options", "application_name"}
    | {"service"}
)  # fmt: skip


class Host(NamedTuple):
    """A name or the folder of a socket, and a port. None stands for the default of libpq."""

    name: str | None
    port: int | None


@dataclass(frozen=True, slots=True)
class PostgresAddress:
    """A parsed address. Use `resolve` to connect, and `parse` otherwise."""

    shown: str
    """The address for messages."""
    hosts: tuple[Host, ...] = field(repr=False)
    options: Mapping[str, str] = field(repr=False)
    """The options of the client, by their names in libpq."""
    settings: Mapping[str, str] = field(repr=False)
    """All other parameters, such as `search_path`. The server gets them as settings."""
    is_ambiguous: bool
    """Whether a piece of the password may have been read as something else, which the server would quote."""
    text: str = field(repr=False)
    """The address as it was given."""
    is_host_replaced: bool = False
    """Whether `hostaddr` has replaced a host name."""

    @classmethod
    def parse(cls, text: str) -> PostgresAddress:
        """Parse an address without reading a file. Raises `InvalidAddress`."""
        return cls._parse(text, ())

    @classmethod
    def resolve(cls, text: str) -> PostgresAddress:
        """Parse an address, and add what it lacks from its service. Raises `InvalidAddress`.

        Unlike in libpq, PGSERVICE does not apply to an address with a host and a database, such as the
        embedded server's.
        """
        address = cls.parse(text)
        name, label = address.options.get("service"), "its service"
        if name is None and not (address.hosts[0].name and "dbname" in address.options):
            name, label = os.environ.get("PGSERVICE"), "the service in PGSERVICE"
        if not name:
            return address
        service, file = _read_service(name, _KNOWN - {"service"}, label)
        # The address may spell this option `ssl=`, which the service's `sslmode` would override.
        if "sslmode" in address.options:
            service.pop("sslmode", None)
        try:
            return cls._parse(text, (*service.items(), ("service", name)))
        except InvalidAddress as error:
            raise InvalidAddress(f"with {label} from {file}, {error.reason}") from None

    @classmethod
    def _parse(cls, text: str, defaults: Iterable[tuple[str, str]]) -> PostgresAddress:
        text = text.strip()
        if "\0" in unquote(text):
            raise InvalidAddress("it has a NUL character")
        url = _URL.fullmatch(text)
        pairs = _read_url(url[2]) if url else list(_read_keywords(text))
        given = _merge([*defaults, *pairs])
        if any(_STRAY_PASSWORD.search(given.get(name, "")) for name in _SHOWN | {"options"}):
            raise InvalidAddress(f"its password is in the wrong place. Write {_FORMS}")
        names = [name for name, _ in pairs]
        after_secret = next((names[i:] for i, name in enumerate(names) if name in _SECRETS), [])  # `a&b=c`
        options = _checked({name: value for name, value in given.items() if name in _KNOWN})
        settings = {name: value for name, value in given.items() if name not in _KNOWN}
        settings |= {name: options.pop(name) for name in ("options", "application_name") if name in options}
        hosts = _pair_hosts(options)
        return cls(
            _show(url[1].lower() if url else "postgresql", hosts, options),
            hosts,
            options,
            settings,
            not _KNOWN.issuperset(after_secret),
            text,
            {"host", "hostaddr"} <= given.keys(),
        )

    @property
    def note_on_plus(self) -> str:
        """A hint for a wrong name or password: `+` is read as a space, as in SQLAlchemy but not in libpq."""
        has_plus = _URL.fullmatch(self.text) and "+" in self.text.partition("?")[2]
        return ". After the ? of the address, + stands for a blank: write + as %2B" if has_plus else ""

    @property
    def advice(self) -> str:
        """What to show instead of the reason for a failed connection if the address `is_ambiguous`."""
        return f"the reason is not shown, because it may have a piece of the password. {_ENCODE}"


def shown(address: str) -> str:
    """The address of a log or a database without its password, for messages."""
    if address.startswith("embedded:") or re.fullmatch(r"kafka://[\w.,:\[\]-]*", address):
        return address
    try:
        return PostgresAddress.parse(address).shown
    except InvalidAddress:
        return "(an invalid address)"


def is_postgres(address: str) -> bool:
    """Whether this is meant as the address of a Postgres server, valid or not."""
    return re.match(r"\s*(postgres(ql)?(\+\w+)?://|\w+\s*=)", address, re.IGNORECASE) is not None


_providers: Final[dict[str, Callable[[], str]]] = {}
"""Addresses that are looked up for each new connection, for example because their password expires."""


def provide(address: str, provider: Callable[[], str]) -> None:
    """Make this process call `provider` for the real address whenever it connects to `address`.

    The provider may block. If it fails, it must raise an `OSError` that contains no secrets.
    """
    _providers[address] = provider


async def provided(address: str) -> str:
    """The address for a new connection, or for a child process. Raises `OSError`."""
    provider = _providers.get(address)
    return address if provider is None else await asyncio.to_thread(provider)


def _read_url(rest: str) -> list[tuple[str, str]]:
    """The options in a URL after its scheme. Raises `InvalidAddress`.

    A password with an unescaped `/` or `?` would be read as a port, a database or an option. So after a
    colon, an `@` may follow the host only in the value of a known option.
    """
    authority = rest[: _AUTHORITY.match(rest).end()]  # type: ignore[union-attr]  # it matches any text
    path, _, query = rest[len(authority) :].partition("?")
    options_with_at = {pair.partition("=")[0] for pair in query.split("&") if "@" in pair}
    may_be_password = ":" in rest.rpartition("@")[0] and "@" in path + query
    if may_be_password and ("@" in path or authority.endswith(":") or not options_with_at <= _KNOWN):
        raise InvalidAddress(f"it is not clear where its password ends. {_ENCODE}")
    credentials = authority.rpartition("@")[0]
    return list(_split_url(credentials, rest[len(credentials) :].removeprefix("@")))


def _split_url(credentials: str, rest: str) -> Iterator[tuple[str, str]]:
    user, _, password = credentials.partition(":")
    location, _, query = rest.partition("?")
    hosts, _, database = location.partition("/")
    split = [_split_host(host) for host in hosts.split(",")]
    yield "user", unquote(user)
    yield "host", ",".join(unquote(host) for host, _ in split)
    yield "port", ",".join(port for _, port in split)
    yield "dbname", unquote(database)
    yield "userinfo password", unquote(password)
    query_hosts = []
    for pair in filter(None, query.split("&")):
        name, equals, value = pair.partition("=")
        if not equals or not re.fullmatch(r"[A-Za-z_][\w.]*", name):
            raise InvalidAddress(f"what follows its ? is not name=value&name=value. {_ENCODE}")
        if name == "host":
            query_hosts += unquote_plus(value).split(",")  # SQLAlchemy repeats it for several hosts
        else:
            yield name, unquote_plus(value)
    if query_hosts:
        split = [(host, "") if _is_without_port(host) else _split_host(host) for host in query_hosts]
        yield "host", ",".join(host for host, _ in split)
        yield "port", ",".join(port for _, port in split)


def _is_without_port(host: str) -> bool:
    """Whether this is the folder of a socket, or an IPv6 address without brackets."""
    return host.startswith("/") or (host.count(":") > 1 and "[" not in host)


def _split_host(text: str) -> tuple[str, str]:
    found = _HOST.fullmatch(text)
    if found is None or not re.fullmatch(r"[0-9]*", found[3] or ""):
        raise InvalidAddress(f"its host and port are not name:number. {_ENCODE}")
    return found[1] or found[2], found[3] or ""


def _read_keywords(text: str) -> Iterator[tuple[str, str]]:
    if not re.match(r"\w+\s*=", text):
        raise InvalidAddress(f"it is not {_FORMS}")
    position, has_secret = 0, False
    while position < len(text):
        found = _KEYWORD.match(text, position)
        if found is None or (has_secret and found[1] not in _KNOWN):
            raise InvalidAddress(
                "it is not a list of known options such as host=db dbname=shop. Put a value with spaces in"
                " single quotes"
            )
        if found[1] not in _KNOWN:
            raise InvalidAddress(f"Postgres has no option {found[1]!r} for addresses")
        has_secret |= found[1] in _SECRETS
        yield found[1], re.sub(r"\\(.)", r"\1", found[3] if found[2] is None else found[2])
        position = found.end()


def _merge(pairs: list[tuple[str, str]]) -> dict[str, str]:
    """The last value of each option, under its name in libpq. An empty value means that it is not set."""
    aliases = {"database": "dbname", "userinfo password": "password"}
    return {
        aliases.get(name, name): value
        for name, value in pairs
        if (value.strip(",") if name in {"host", "port"} else value)
    }


def _checked(given: dict[str, str]) -> dict[str, str]:
    """The options that have an effect. Raises `InvalidAddress` for wrong values and missing protection."""
    options = {name: value for name, value in given.items() if name not in _WITHOUT_EFFECT}
    for name, harmless in _UNSUPPORTED.items():
        if name in options and options.pop(name) not in harmless:
            raise InvalidAddress(
                f"Tidelog's driver cannot honour its option {name}. Remove it. To encrypt the connection and"
                " authenticate the server, use sslmode=verify-full"
            )
    if (ssl := options.pop("ssl", None)) is not None:
        options.setdefault("sslmode", {"true": "require", "false": "disable"}.get(ssl.lower(), ssl))
    if options.pop("requiressl", "0") != "0":
        options.setdefault("sslmode", "require")
    if "sslmode" in options:
        options["sslmode"] = options["sslmode"].replace("_", "-")
    for name, choices in _CHOICES.items():
        if options.get(name, choices[0]) not in choices:
            raise InvalidAddress(f"its option {name} must be one of {', '.join(choices)}")
    for name in sorted(_NUMBERS & options.keys()):
        if not re.fullmatch(r"-?[0-9]{1,9}", options[name]):
            raise InvalidAddress(f"its option {name} must be a whole number")
    if options.get("channel_binding") == "require" and options.get("sslmode") == "disable":
        raise InvalidAddress("its option channel_binding=require needs TLS. Remove sslmode=disable")
    if options.get("sslrootcert") == "system" and options.get("sslmode", "verify-full") != "verify-full":
        raise InvalidAddress("its option sslrootcert=system needs sslmode=verify-full")
    if "hostaddr" in options:
        is_verified = options.get("sslmode") == "verify-full" or options.get("channel_binding") == "require"
        if "host" in options and is_verified:
            raise InvalidAddress(
                "with its option hostaddr, Tidelog's driver cannot verify the host's name. Remove hostaddr"
            )
        options["host"] = options.pop("hostaddr")
    return options


def _pair_hosts(options: dict[str, str]) -> tuple[Host, ...]:
    """Take the hosts and their ports out of the options."""
    hosts, ports = options.pop("host", "").split(","), options.pop("port", "").split(",")
    if not all(re.fullmatch(r"[0-9]{0,5}", port) and 0 < int(port or 1) < 2**16 for port in ports):
        raise InvalidAddress(f"its port is not a number from 1 to 65535. {_ENCODE}")
    if len(ports) not in {1, len(hosts)}:
        raise InvalidAddress("it must have one port, or one for each host")
    ports *= len(hosts) // len(ports)
    return tuple(
        Host(host or None, int(port) if port else None) for host, port in zip(hosts, ports, strict=True)
    )


def _show(scheme: str, hosts: tuple[Host, ...], options: Mapping[str, str]) -> str:
    query = {name: options[name] for name in ("service", "sslmode") if name in options}
    (first, first_port), *others = hosts
    if first is not None and first.startswith("/") and not others:
        query = {"host": first} | ({"port": str(first_port)} if first_port else {}) | query
        hosts = ()
    places = ",".join(
        (f"[{quote(host, safe=':')}]" if host and ":" in host else quote(host or "", safe=""))
        + (f":{port}" if port else "")
        for host, port in hosts
    )
    user = f"{quote(options['user'], safe='')}@" if "user" in options else ""
    database = f"/{quote(options['dbname'], safe='')}" if "dbname" in options else ""
    rest = f"?{urlencode(query, safe='/', quote_via=quote)}" if query else ""
    return f"{scheme}://{user}{places}{database}{rest}"


def _read_service(name: str, known: Container[str], label: str) -> tuple[dict[str, str], str]:
    """The options of a service, and the file that has them. Raises `InvalidAddress`.

    No message quotes a line of the file, which may have a password.

    Args:
        name: the service.
        known: the options that it may have.
        label: what messages call it.
    """
    named, system = os.environ.get("PGSERVICEFILE"), os.environ.get("PGSYSCONFDIR")
    files = [named or os.path.expanduser("~/.pg_service.conf")]
    files += [f"{system}/pg_service.conf"] if system else []
    for file in files:
        try:
            services = _parse_services(file)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and file != named:
                continue
            raise InvalidAddress(f"the service file {file} cannot be read ({error.strerror})") from None
        if services.has_section(name):
            options = dict(services[name])
            if any(option not in known or value is None for option, value in options.items()):
                raise InvalidAddress(
                    f"{label} in {file} has a line that is not name=value with an option of a service"
                )
            return options, file
    advice = "" if system else ". For the system's pg_service.conf, set PGSYSCONFDIR to its folder"
    raise InvalidAddress(f"{label} is not defined in {' or '.join(files)}{advice}")


def _parse_services(file: str) -> configparser.RawConfigParser:
    """Raises `OSError` or `InvalidAddress`. The errors of configparser would quote a line."""
    services = configparser.RawConfigParser(allow_no_value=True)
    try:
        lines = StringIO(decode_text(Path(file).read_bytes()), newline=None)
        services.read_file(map(str.strip, lines))  # for libpq, an indented line continues nothing
    except NotUtf8 as error:
        raise InvalidAddress(f"the service file {file} is {error}") from None
    except (configparser.DuplicateSectionError, configparser.DuplicateOptionError) as error:
        raise InvalidAddress(
            f"line {error.lineno} of {file} repeats a service or an option. Remove that repetition"
        ) from None
    except configparser.ParsingError:
        raise InvalidAddress(
            f"{file} has a line that is not name=value below the [name] of a service"
        ) from None
    return services
