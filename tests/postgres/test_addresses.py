"""Addresses as people have them. The log and the tables read them alike, and never print a password."""

import re
import socket
import ssl
import traceback
from contextlib import asynccontextmanager
from urllib.parse import quote, urlsplit
from uuid import uuid4

import psycopg
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import make_url
from tests.cli.running import Installation
from tests.providers.certificates import make_certificate
from tests.providers.proxy import Proxy

from tidelog import Settings
from tidelog.log.address import open_log
from tidelog.log.port import LogError
from tidelog_postgres.address import PostgresAddress, shown
from tidelog_postgres.connector import Connector
from tidelog_postgres.errors import InvalidAddress, ProjectionError
from tidelog_projections.projection import Projection


def as_libpq(address):
    parsed = PostgresAddress.parse(address)
    hosts = ",".join(host.name or "" for host in parsed.hosts)
    ports = ",".join(str(host.port or "") for host in parsed.hosts)
    found = {"host": hosts, "port": ports.strip(","), **parsed.options, **parsed.settings}
    return {name: value for name, value in found.items() if value}


@pytest.mark.parametrize(
    "address",
    [
        "postgresql://",
        "postgres://ann:p%40ss@db:5433/my%20shop?sslmode=require&connect_timeout=10&keepalives_idle=30",
        "postgresql://ann:a#b[c]@db/shop",
        "postgresql://a:5432,[::1]:5433/shop?target_session_attrs=read-write",
        "postgresql://%2Frun%2Fpostgresql/shop",
        "postgresql://ignored/shop?host=/run/postgresql&port=5433&user=ann@corp&password=a@b",
        "postgresql://ann:pw@db/shop?options=-c%20search_path%3Dx&application_name=a@b",
        "postgresql://ann:pw@db/my%40shop",
        "host=db port = 5433 dbname='my shop' password='it\\'s a \\\\' sslmode=''",
        "host=a,b port=1,2 user=ann\\ b channel_binding=prefer",
    ],
)
def test_an_address_means_what_it_means_to_libpq(address):
    assert as_libpq(address) == {name: value for name, value in conninfo_to_dict(address).items() if value}


@pytest.mark.parametrize("password", ["a#b", "ab+c==", "a:b", "a b"])
def test_a_password_means_what_it_means_to_sqlalchemy(password):
    address = f"postgresql+asyncpg://ann:{password}@db:5433/shop?ssl=require&prepared_statement_cache_size=0"
    assert make_url(address).password == password
    expected = {"host": "db", "port": "5433", "user": "ann", "dbname": "shop", "sslmode": "require"}
    assert as_libpq(address) == expected | {"password": password}
    assert shown(address) == "postgresql://ann@db:5433/shop?sslmode=require"


@pytest.mark.parametrize("password", ["Zx9/Qw7kk", "12/x", "a?b=c", "?user=a", "/a/b+c==", "a@b/c"])
def test_the_end_of_a_password_is_never_guessed(password):
    with pytest.raises(InvalidAddress, match=r"where its password ends.*write / as %2F"):
        PostgresAddress.parse(f"postgresql://ann:{password}@db/shop")
    assert as_libpq(f"postgresql://ann:{quote(password, safe='')}@db/shop")["password"] == password


@pytest.mark.parametrize(
    ("address", "named"),
    [
        ("postgresql://db/shop?gssencmode=require", "cannot honour its option gssencmode"),
        ("host=db require_auth=scram-sha-256", "cannot honour its option require_auth"),
        ("postgresql:///shop?requirepeer=postgres", "cannot honour its option requirepeer"),
        ("postgresql://db/shop?sslmode=require&sslrootcert=system", "needs sslmode=verify-full"),
        ("postgresql://db/shop?sslmode=disable&channel_binding=require", "channel_binding=require needs TLS"),
        ("host=db hostaddr=127.0.0.1 sslmode=verify-full", "Remove hostaddr"),
        ("postgresql://db/shop?sslmode=required", "sslmode must be one of"),
        ("postgresql://db/shop?connect_timeout=5s", "connect_timeout must be a whole number"),
        ("postgresql://db:99999/shop", "port is not a number from 1 to 65535"),
        ("postgresql://ann:12/x@db/shop", "write / as %2F"),
        ("hots=db", "no option 'hots'"),
        ("postgresql://[db", "not name:number"),
        ("mysql://ann:secret@db/jobs", "it is not postgresql://"),
    ],
)
async def test_an_option_that_cannot_be_honoured_is_named(address, named):
    with pytest.raises(InvalidAddress, match=f"{named}.*TIDELOG_POSTGRES"):
        await Projection.connect(address)


_PLACES = [
    "postgresql://ann:{}@127.0.0.1:5/shop",
    "postgresql+psycopg://ann:{}@127.0.0.1",
    "postgresql://ann:{}@127.0.0.1/shop?sslmode=require&user=a@b",
    "postgresql://127.0.0.1/shop?password={}&sslmode=require",
    "postgresql://127.0.0.1/shop;password={}",
    "postgresql://127.0.0.1/shop?pasword={}",
    "postgresql:/ann:{}@127.0.0.1/shop",
    "jdbc:postgresql://127.0.0.1/shop?password={}",
    "host=127.0.0.1 password={} dbname=shop",
    "host=127.0.0.1,password={}",
]


@settings(max_examples=600, deadline=None)
@given(st.sampled_from(_PLACES), st.lists(st.sampled_from(["Zq", "77", *"/?#@:&=%[], '\\"]), max_size=7))
def test_no_piece_of_a_password_is_shown(place, pieces):
    address = place.format("".join(pieces))
    try:
        said = repr(PostgresAddress.parse(address))
    except InvalidAddress as error:
        said = f"{error} {error.__cause__ or ''}"
    assert not any(piece in said + shown(address) for piece in ("Zq", "77"))


def test_no_command_prints_a_password(tmp_path, postgres_dsn):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        wrong = f"postgresql://ann:Sup3r/Secret@127.0.0.1:{closed.getsockname()[1]}/shop"
        split = f"{postgres_dsn}{'&' if '?' in postgres_dsn else '?'}sslpassword=Sup3r&Secret=x"
        for address in (wrong, split, "postgresql://ann:Sup3r/Secret"):
            for command in (["init"], ["doctor", "--only", "log"], ["enqueue", "x"]):
                result = Installation(tmp_path).having(postgres=address).run(*command)
                said = f"{result.output}{result.exception!r}".lower()
                assert result.exit_code in {2, 3}, said
                assert not any(text in said for text in ("sup3r", "secret", "a bug")), said


async def test_log_and_tables_connect_with_the_options_of_other_clients(postgres_dsn):
    async with Proxy.running(postgres_dsn) as proxy:
        url = urlsplit(proxy.dsn)
        options = (
            "connect_timeout=10 keepalives=1 keepalives_idle=33 channel_binding=prefer gssencmode=disable"
        )
        password = f"password={url.password} " if url.password else ""
        keywords = f"host=127.0.0.1 port={url.port} dbname={url.path[1:]} user={url.username}"
        for address in (
            f"postgresql+asyncpg://{url.netloc}{url.path}?{options.replace(' ', '&')}&lock_timeout=7s",
            f"{keywords} {password}{options} options='-c lock_timeout=7s'",
        ):
            async with await open_log(address) as log, await Projection.connect(address) as projection:
                assert [tuple(row) for row in await log.session.fetch("SHOW lock_timeout")] == [("7s",)]
                async with projection.postgres.session() as connection:
                    assert await connection.fetchval("SHOW lock_timeout") == "7s"
                    endpoint = connection._transport.get_extra_info("socket")  # noqa: SLF001
                    assert endpoint.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 33


@pytest.fixture
def services(tmp_path, monkeypatch, postgres_dsn):
    """The user's file of services, and the options of the test's database as lines for it."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("PGSERVICE", "PGSERVICEFILE", "PGSYSCONFDIR"):
        monkeypatch.delenv(name, raising=False)
    given = {"password": "ab%hunter2 #=x"} | {n: v for n, v in conninfo_to_dict(postgres_dsn).items() if v}
    return tmp_path / ".pg_service.conf", "".join(f"{name}={value}\n" for name, value in given.items())


SESSION = "SELECT current_database(), current_setting('application_name'), current_setting('lock_timeout')"


async def test_a_service_leads_where_it_leads_libpq(services, tmp_path, monkeypatch):
    file, lines = services
    for name, path in (
        ("home", file),
        ("named", tmp_path / "named"),
        ("system", tmp_path / "pg_service.conf"),
    ):
        path.write_text(
            f"# {name}\n[other]\nnonsense\n\n  [shop]\n{lines}  application_name={name} 5%\n"
            f"options=-c lock_timeout=7s\n[{name}]\n{lines}application_name={name}\n"
        )
    for address, variables in (
        ("service=shop", {}),
        ("postgresql://?service=shop&application_name=mine", {"PGSERVICE": "missing"}),
        ("postgresql:///postgres", {"PGSERVICE": "shop", "PGHOST": str(tmp_path)}),
        ("service=shop", {"PGSERVICEFILE": str(tmp_path / "named"), "PGSYSCONFDIR": str(tmp_path)}),
        ("service=system", {"PGSYSCONFDIR": str(tmp_path)}),
    ):
        with monkeypatch.context() as environment:
            for name, value in variables.items():
                environment.setenv(name, value)
            with psycopg.connect(address) as libpq:
                expected = libpq.execute(SESSION).fetchone()
            async with await Projection.connect(address) as projection:
                assert tuple(await projection.postgres.run(lambda c: c.fetchrow(SESSION))) == expected
                assert "hunter2" not in projection.address


@pytest.mark.parametrize(
    ("address", "line", "variable", "named"),
    [
        ("service=shpo", "", None, "service is not defined in .*pg_service.conf"),
        ("postgresql://", "", ("PGSERVICE", "shpo"), "service in PGSERVICE is not defined"),
        ("service=shop", "", ("PGSERVICEFILE", "missing.conf"), "missing.conf cannot be read"),
        ("service=shop", "require_auth=gss", None, "cannot honour its option require_auth"),
        ("service=shop", "sslmode=required", None, "sslmode must be one of"),
        ("service=shop", "dbnam=shop", None, "pg_service.conf has a line that is not name=value"),
        ("service=shop", "hunter2", None, "pg_service.conf has a line that is not name=value"),
        ("service=shop", "service=other", None, "pg_service.conf has a line that is not name=value"),
    ],
)
async def test_a_service_that_libpq_refuses_is_refused(
    services, postgres_dsn, monkeypatch, address, line, variable, named
):
    file, lines = services
    file.write_text(f"[shop]\n{line}\n{lines}")
    for name, value in conninfo_to_dict(postgres_dsn).items():  # where a connection without the service leads
        monkeypatch.setenv("PGDATABASE" if name == "dbname" else f"PG{name.upper()}", value)
    if variable:
        monkeypatch.setenv(*variable)
    with pytest.raises(psycopg.OperationalError):
        psycopg.connect(address)
    settings = Settings(postgres=address)  # an image may be built without the file
    for connect in (open_log, Projection.connect):
        with pytest.raises((LogError, InvalidAddress), match=named) as refused:
            await (await connect(settings.postgres)).close()
        assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (b"[shop]\npassword=hunter2\npassword=hunter2", "line 3 of .* repeats a service or an option"),
        (b"[shop]\n[shop]\npassword=hunter2", "line 2 of .* repeats a service or an option"),
        (b"password=hunter2\n[shop]", "has a line that is not name=value below"),
        (b"[shop]\n=hunter2", "has a line that is not name=value below"),
        ("[shop]\npassword=hunter2".encode("utf-16"), "is not UTF-8. Save it as UTF-8"),
    ],
)
def test_a_broken_service_file_is_named_without_its_text(tmp_path, monkeypatch, content, named):
    (tmp_path / "services").write_bytes(content)
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    with pytest.raises(InvalidAddress, match=named) as refused:
        PostgresAddress.resolve("service=shop")
    assert "hunter2" not in "".join(traceback.format_exception(refused.value))


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_service_file_may_have_a_byte_order_mark_and_any_line_ends(tmp_path, monkeypatch, newline):
    (tmp_path / "services").write_text("[shop]\nhost=db\n  dbname=shop\n", "utf-8-sig", newline=newline)
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    assert PostgresAddress.resolve("service=shop").shown == "postgresql://db/shop?service=shop"


async def test_new_connections_follow_a_changed_service(services, postgres_dsn, monkeypatch):
    file, lines = services
    file.write_text(f"[shop]\n{lines}")
    async with await Projection.connect("service=shop") as projection:
        file.write_text(re.sub("dbname=.*", "dbname=postgres", file.read_text()))
        async with projection.postgres.session(), projection.postgres.session() as second:
            assert await second.fetchval("SELECT current_database()") == "postgres"
    monkeypatch.setenv("PGSERVICE", "missing")  # a complete address does not need it
    await (await Projection.connect(postgres_dsn)).close()


async def test_an_error_says_that_a_plus_in_the_query_is_a_blank(postgres_dsn):
    query = f"{postgres_dsn}{'&' if '?' in postgres_dsn else '?'}"
    for option in ("dbname=a+b", "sslmode=verify-ca&sslrootcert=/a+b.pem"):
        with pytest.raises(ProjectionError, match=r"write \+ as %2B"):
            await Projection.connect(query + option)
    assert as_libpq("postgresql://a+b@db?options=-c+x%3Dy%2B") == {
        "host": "db",
        "user": "a+b",
        "options": "-c x=y+",
    }


@asynccontextmanager
async def behind_tls(dsn, certificate):
    """The address of a database with TLS, which the embedded server does not have."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.file, certificate.key_file)
    async with Proxy.running(dsn, tls=context) as proxy:
        yield proxy.dsn


async def test_the_server_is_verified_if_the_address_asks_for_it(postgres_dsn, tmp_path, monkeypatch, caplog):
    certificate = make_certificate(tmp_path)
    assert certificate is not None, "this test needs openssl"
    monkeypatch.setenv("HOME", str(tmp_path))
    asking = ("sslrootcert=system", "sslmode=require&channel_binding=require")
    async with behind_tls(postgres_dsn, certificate) as dsn:
        for query, remedy in (
            (asking[0], "certificate was not verified"),
            (asking[1], "not verified, which channel_binding=require demands"),
            ("sslmode=verify-full", "Add sslrootcert=system"),
            ("sslmode=verify-full&sslrootcert=/missing.pem", "its option sslrootcert cannot be read"),
            ("sslmode=require&conect_timeout=5", '"conect_timeout". Remove it'),
        ):
            for connect in (open_log, Projection.connect):
                with pytest.raises((LogError, ProjectionError), match=remedy):
                    await connect(f"{dsn}?{query}")
        with monkeypatch.context() as environment:
            environment.setenv("PGCHANNELBINDING", "require")
            with pytest.raises(LogError, match="not verified, which channel_binding=require demands"):
                await open_log(f"{dsn}?sslmode=require")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate.file))
        for query in (*asking, f"sslmode=verify-full&sslrootcert={quote(str(certificate.file))}"):
            async with await open_log(f"{dsn}?{query}") as log:
                assert (await log.describe()).kind == "postgresql"
    assert caplog.text.count("has no channel binding") == 1


def test_a_missing_grant_is_named(postgres_dsn, tmp_path):
    role, url = f"Shop {uuid4().hex}", urlsplit(postgres_dsn)
    netloc = f"{quote(role)}:x@{url.netloc.rpartition('@')[2]}"
    installation = Installation(tmp_path).having(
        postgres=url._replace(netloc=netloc).geturl(), partitions="1"
    )
    admin = psycopg.connect(postgres_dsn, autocommit=True)
    admin.execute(
        f"""CREATE ROLE "{role}" LOGIN PASSWORD 'x'; CREATE SCHEMA tidelog AUTHORIZATION "{role}";
        CREATE SCHEMA tidelog_log AUTHORIZATION "{role}" """
    )
    try:
        refused = installation.run("init")
        assert refused.exit_code != 0
        admin.execute("GRANT" + " ".join(refused.output.split()).partition("run: GRANT")[2])
        assert (installation.run("init")).exit_code == 0
    finally:
        admin.execute(f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')
        admin.close()


@pytest.mark.parametrize("host", ["host=localhost", ""])
async def test_a_host_whose_name_is_not_verified_gets_a_warning(host, caplog):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        place = f"{host} hostaddr=127.0.0.1 port={closed.getsockname()[1]} dbname={uuid4().hex}"
        address = PostgresAddress.parse(f"{place} sslrootcert=system")
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                await Connector(address, timeout=60).connect()
    assert caplog.text.count("Remove hostaddr") == bool(host)
