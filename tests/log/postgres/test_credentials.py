"""Certificates are renewed while clients run. PgBouncer does the TLS, which the embedded server lacks."""

import shutil
import socket
from contextlib import contextmanager

import psutil
import pytest
from tests.providers.certificates import issue, make_certificate
from tests.providers.pgbouncer import running_pgbouncer
from tests.providers.postgres import server_folder
from tests.providers.proxy import Proxy

from tidelog.log.address import open_log
from tidelog.log.port import LogUnavailable
from tidelog_postgres.address import PostgresAddress
from tidelog_postgres.connector import Connector, is_transient


@pytest.fixture
def authority(tmp_path):
    return make_certificate(tmp_path)


@contextmanager
def mutual_tls(dsn, authority, client, *, is_expired=False):
    with server_folder() as folder:
        own = issue(authority, folder, is_expired=is_expired)
        shutil.copy(authority.file, folder / "ca.pem")
        for path in (folder, *folder.iterdir()):
            path.chmod(0o755)
        settings = (
            f"client_tls_sslmode = verify-ca\nclient_tls_ca_file = {folder}/ca.pem\n"
            f"client_tls_cert_file = {own.file}\nclient_tls_key_file = {own.key_file}\n"
        )
        with running_pgbouncer(dsn, settings) as address:
            files = f"sslrootcert={authority.file}&sslcert={client.file}&sslkey={client.key_file}"
            yield f"{address}?sslmode=verify-full&{files}"


async def test_an_expired_certificate_is_named_and_its_successor_is_used(postgres_dsn, authority, tmp_path):
    client, new = issue(authority, tmp_path / "tls", is_expired=True), issue(authority, tmp_path / "new")
    with mutual_tls(postgres_dsn, authority, client) as dsn:
        connector = Connector(PostgresAddress.parse(dsn), timeout=20)
        with pytest.raises(OSError, match=f"the client certificate {client.file} expired on"):
            await connector.connect()
        new.file.replace(client.file)
        with pytest.raises(OSError, match="Check the client's certificate and key") as half_done:
            await connector.connect()
        assert is_transient(half_done.value)
        new.key_file.replace(client.key_file)
        await (await connector.connect()).close()
        await connector.close()


async def test_an_expired_certificate_of_the_server_is_named(postgres_dsn, authority, tmp_path):
    with (
        mutual_tls(postgres_dsn, authority, issue(authority, tmp_path / "tls"), is_expired=True) as dsn,
        pytest.raises(LogUnavailable, match=r"of the server.*has expired. Renew it"),
    ):
        await open_log(dsn)


@pytest.mark.parametrize(("query", "seconds"), [("", range(1, 181)), ("?keepalives_idle=900", [900])])
async def test_keepalives_begin_before_a_load_balancer_forgets_a_connection(postgres_dsn, query, seconds):
    async with Proxy.running(postgres_dsn) as proxy, await open_log(proxy.dsn + query):
        port = PostgresAddress.parse(proxy.dsn).hosts[0].port
        fd = next(
            one.fd for one in psutil.Process().net_connections() if one.raddr and one.raddr.port == port
        )
        with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as endpoint:
            assert endpoint.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert endpoint.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) in seconds
