"""Who may enter: hosts, tokens, sessions, proxies and other web sites. No service runs."""

import hashlib
import json
import re
import socket
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import RSAAlgorithm
from prometheus_client import REGISTRY
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Mount
from tests.cli.running import Installation
from tests.monitor.conftest import Browse

from tidelog.cli.monitor import open_monitor
from tidelog.metrics import definitions
from tidelog.metrics.definitions import MAX_HISTOGRAMS
from tidelog.metrics.serving import Limited, histogram
from tidelog.monitor import static
from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import Access, AccessFile, Grants, MonitorError, Scope
from tidelog.monitor.security.signing import Signer
from tidelog.settings import Settings, SettingsError

SAME_SITE = {"Sec-Fetch-Site": "same-origin"}


def csrf_of(page: httpx.Response) -> str:
    found = re.search(r'name="csrf" value="([^"]+)"', page.text)
    assert found is not None, page.text
    return found[1]


def test_grants_name_scopes_and_queues() -> None:
    grants = Grants.parse("view requeue:mail,billing-*") | Grants.parse("requeue:urgent")
    assert str(grants) == "view requeue:mail,billing-*,urgent"
    assert all(grants.allows(Scope.REQUEUE, queue) for queue in ("mail", "billing-eu", "urgent"))
    assert not grants.allows(Scope.REQUEUE, "email")
    assert not grants.allows(Scope.REQUEUE)  # for all queues
    assert grants.allows(Scope.VIEW)
    assert not grants.allows(Scope.CANCEL, "mail")
    assert Grants.parse("all").scopes == tuple((scope, ("*",)) for scope in Scope)
    for wrong in ("look", "view:", "view:a/b", "cancel:[a]"):
        with pytest.raises(MonitorError):
            Grants.parse(wrong)


def test_the_access_file_is_created_once_and_read_again_when_it_changes(access_file: AccessFile) -> None:
    secret = access_file.rules().secret
    assert AccessFile(str(access_file.path)).rules().secret == secret
    assert access_file.path.stat().st_mode & 0o077 == 0
    token = access_file.add_token("bot", "view", None)
    assert token not in access_file.path.read_text(encoding="utf-8")
    assert access_file.rules().token(token) is not None
    with pytest.raises(MonitorError, match="has a token bot already"):
        access_file.add_token("bot", "view", None)
    access_file.path.write_text("secret = 1", encoding="utf-8")
    with pytest.raises(MonitorError, match="at least 32 characters"):
        AccessFile(str(access_file.path)).rules()


async def test_an_access_file_that_is_invalid_or_gone_lets_nobody_in(browse, access_file, caplog):
    token = access_file.add_token("ann", "view", None)
    good = access_file.path.read_text(encoding="utf-8") + '[users]\nbob = "view:mail"\n'
    users = {"Authorization": f"Bearer {token}"}, {"X-User": "bob"}, {}
    async with browse(user_header="X-User", trusted_proxies="127.0.0.1") as browser:
        await browser.post("/sign-in", data={"token": token}, headers=SAME_SITE)
        for text, status in ((f"{good}[tokens.eve]\n", 401), (good, 200), (None, 401)):
            if text is None:
                access_file.path.unlink()
            else:
                access_file.path.write_text(text, encoding="utf-8")
            answers = [await browser.get("/api/v1/me", headers=user) for user in users]
            assert [answer.status_code for answer in answers] == [status] * 3, text
    assert "access file of the monitor is invalid or gone" in answers[0].json()["detail"]
    assert caplog.text.count("cannot be used") == 2
    assert not access_file.path.exists()


def test_a_folder_that_cannot_be_written_is_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    access_file = AccessFile(f"{tmp_path}/file/monitor.toml")
    assert access_file.rules().secret == access_file.rules().secret
    assert len(caplog.records) == 1


async def test_only_the_listed_host_names_are_served_if_there_is_a_list(browse: Browse) -> None:
    async with browse(hosts="jobs.example.org") as browser:
        refused = await browser.get("/jobs", headers={"Host": "evil.example:8377"})
        assert refused.status_code == 421
        forwarded = {"Host": "evil.example", "X-Forwarded-Host": "127.0.0.1"}  # not from a trusted proxy
        assert (await browser.get("/jobs", headers=forwarded)).status_code == 421
        assert "TIDELOG_MONITOR_HOSTS" in refused.json()["detail"]
        # Orchestrators ask by address.
        assert (await browser.get("/healthz", headers={"Host": "10.0.0.7"})).status_code == 200
        for host in ("jobs.example.org", "localhost:8377"):
            assert (await browser.get("/jobs", headers={"Host": host})).status_code == 401


@pytest.mark.parametrize("host", ["127.0.0.1:8377", "jobs.example.org"])
async def test_nobody_sees_jobs_without_signing_in(browse: Browse, host: str) -> None:
    async with browse(address=f"http://{host}") as browser:
        for path in ("/jobs", "/api/v1/jobs", "/api/v1/audit", "/api/v1/events", "/metrics"):
            assert (await browser.get(path)).status_code == 401, path
        sent = await browser.get("/?a=1", headers={"Accept": "text/html"})
        assert (sent.status_code, sent.headers["location"]) == (303, "/sign-in?next=%2F%3Fa%3D1")
        assert "tidelog monitor link" in (await browser.get("/sign-in")).text
        assert (await browser.get("/healthz")).status_code == 200


async def test_tokens_are_valid_until_they_expire(browse: Browse, access_file: AccessFile) -> None:
    good = access_file.add_token("good", "view", datetime.now(UTC) + timedelta(hours=1))
    old = access_file.add_token("old", "view", datetime.now(UTC) - timedelta(seconds=1))
    async with browse() as script:
        statuses = [
            (await script.get("/jobs", headers={"Authorization": f"Bearer {token}"})).status_code
            for token in (good, old, *["wrong"] * 10, good)
        ]
    assert statuses == [503, *[401] * 10, 429, 503]


async def test_a_session_has_the_scopes_of_its_token_and_ends_with_it(
    browse: Browse, access_file: AccessFile
) -> None:
    token = access_file.add_token("ann", "view", None)
    async with browse() as browser:
        wrong = await browser.post("/sign-in", data={"token": "guess"}, headers=SAME_SITE)
        assert wrong.status_code == 401
        done = await browser.post(
            "/sign-in", data={"token": token, "next": "//evil.example/x?y=1"}, headers=SAME_SITE
        )
        assert (done.status_code, done.headers["location"]) == (303, "/x?y=1")
        assert (await browser.get("/jobs")).status_code == 503
        rules = access_file.path.read_text(encoding="utf-8")
        access_file.path.write_text(rules.replace('"view"', '"cancel"'), encoding="utf-8")
        refused = await browser.get("/jobs")
        assert refused.status_code == 403
        assert "ann does not have the scope `view`" in refused.json()["detail"]
        access_file.path.write_text(rules.partition("[tokens")[0], encoding="utf-8")
        assert (await browser.get("/jobs")).status_code == 401


async def test_signing_in_starts_a_new_session_and_signing_out_ends_it(
    browse: Browse, access_file: AccessFile
) -> None:
    form, sessions = {"token": access_file.add_token("ann", "all", None)}, set()
    async with browse() as browser:
        for _ in range(2):  # the second time, the browser still has the cookie of an earlier user
            await browser.post("/sign-in", data=form, headers=SAME_SITE)
            sessions |= {cookie.value for cookie in browser.cookies.jar}
            form["csrf"] = csrf_of(await browser.get("/sign-in"))
        assert len(sessions) == 2
        assert (await browser.get("/jobs")).status_code == 503
        copy = {"Cookie": "; ".join(f"{name}={value}" for name, value in browser.cookies.items())}
        async with browse() as other:  # without Postgres, it cannot know of a sign-out
            assert (await other.get("/jobs", headers=copy)).status_code == 401
        assert (await browser.post("/sign-out", data=form, headers=SAME_SITE)).status_code == 303
        assert "Postgres has not stored that yet" in (await browser.get("/sign-in")).text
        assert (await browser.get("/jobs")).status_code == 401
        assert (await browser.get("/jobs", headers=copy)).status_code == 401


@pytest.mark.parametrize("name", ["ann", "anonymous"])
async def test_forms_of_other_web_sites_and_sessions_are_refused(
    browse: Browse, access_file: AccessFile, name: str
) -> None:
    signer = Signer(access_file.rules().secret)
    token = access_file.add_token(name, "all", None)
    async with browse() as browser:
        await browser.post("/sign-in", data={"token": token}, headers=SAME_SITE)
        token = csrf_of(await browser.get("/sign-in"))
        for headers, csrf, status in (
            ({"Sec-Fetch-Site": "cross-site"}, token, 403),
            ({"Sec-Fetch-Site": "same-site"}, token, 403),
            ({"Origin": "http://127.0.0.1:9999"}, token, 403),
            ({}, token, 403),
            (SAME_SITE, "", 403),
            (SAME_SITE, signer.csrf_token("another session"), 403),
            (SAME_SITE, token, 404),
            ({"Origin": "http://127.0.0.1:8377"}, token, 404),
        ):
            answer = await browser.post("/actions/none", data={"csrf": csrf}, headers=headers)
            assert answer.status_code == status, (headers, csrf)
        plain = await browser.post(
            "/actions/none", content="a", headers={**SAME_SITE, "Content-Type": "text/plain"}
        )
        assert plain.status_code == 415
        long = await browser.post("/actions/none", data={"a": "b" * 300_000}, headers=SAME_SITE)
        assert long.status_code == 413


async def test_a_sign_in_proxy_names_the_user(browse: Browse, access_file: AccessFile) -> None:
    access_file.rules()
    with access_file.path.open("a", encoding="utf-8") as file:
        file.write('[users]\nann = "enqueue"\n"kim@example.org" = "cancel"\n[groups]\nops = "view"\n')
    proxy = {"user_header": "X-User", "trusted_proxies": "10.1.0.0/16"}
    for peer, headers, status in (
        ("10.1.2.3", {"X-User": "ann", "X-Forwarded-Groups": "staff, ops"}, 503),
        ("10.1.2.3", {"X-User": "ann"}, 403),
        ("10.1.2.3", {"X-User": "bob"}, 503),  # `view` is the default
        ("10.1.2.3", {"X-User": "kim@EXAMPLE.org"}, 403),  # but not for other spellings of listed users
        ("10.1.2.3", {"X-User": "Ann"}, 403),
        ("10.1.2.3", {"X-User": "bob, ann"}, 403),
        ("10.1.2.3", [("X-User", "bob"), ("X-User", "ann")], 400),
        ("10.1.2.3", [("X-User", "ann"), ("X-Forwarded-Groups", "ops"), ("X-Forwarded-Groups", "a")], 400),
        ("10.1.2.3", {}, 401),
        ("10.2.0.1", {"X-User": "ann", "X-Forwarded-Groups": "ops"}, 401),
        ("127.0.0.1", {}, 401),
    ):
        async with browse(peer=peer, **proxy) as browser:
            assert (await browser.get("/jobs", headers=headers)).status_code == status, (peer, headers)
    rules = access_file.rules()
    assert [str(rules.grants_of(user, [])) for user in ("Kim@EXAMPLE.org", "\u212aim@example.org")] == [
        "cancel",
        "",  # the sign for kelvin
    ]
    with pytest.raises(SettingsError, match="TIDELOG_MONITOR_TRUSTED_PROXIES"):
        browse(user_header="X-User")


@pytest.fixture(scope="module")
def signing_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65_537, key_size=2_048)


@pytest.fixture
def jwks(signing_key: rsa.RSAPrivateKey, tmp_path: Path) -> Iterator[str]:
    """The address of a proxy's public keys."""
    key = {**RSAAlgorithm.to_jwk(signing_key.public_key(), as_dict=True), "kid": "1", "alg": "RS256"}
    (tmp_path / "certs").write_text(json.dumps({"keys": [key]}), encoding="utf-8")

    class Handler(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.headers["User-Agent"].startswith("Python-urllib"):  # as Cloudflare does
                self.send_error(403)
            else:
                super().do_GET()

    handler = partial(Handler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        serving = Thread(target=server.serve_forever)
        serving.start()
        yield f"http://127.0.0.1:{server.server_port}/certs"
        server.shutdown()
        serving.join()


async def test_a_signed_assertion_names_the_user(
    browse: Browse, access_file: AccessFile, signing_key: rsa.RSAPrivateKey, jwks: str
) -> None:
    access_file.rules()
    with access_file.path.open("a", encoding="utf-8") as file:
        file.write('[users]\n"ann@example.org" = "enqueue"\n[groups]\nops = "view"\n')
    now = datetime.now(UTC)
    claims = {
        "iss": "https://proxy",
        "aud": ["tidelog"],
        "sub": "7",
        "email": "ann@example.org",
        "exp": now + timedelta(minutes=1),
    }

    def sign(key: Any = signing_key, algorithm: str = "RS256", kid: str = "1", **changes: Any) -> str:
        return jwt.encode(
            {**claims, **changes}, key and jwt.Key.load(key, algorithm), algorithm, {"kid": kid}
        )

    settings = {"user_header": "X-Assertion", "jwt_issuer": "https://proxy", "jwt_audience": "tidelog"}
    public = signing_key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    other = rsa.generate_private_key(public_exponent=65_537, key_size=2_048)
    async with browse(peer="203.0.113.9", jwt_keys=jwks, **settings) as browser:
        for assertion, status, said in (
            (sign(groups=["ops"]), 503, ""),  # allowed, but there is no Postgres
            (sign(), 403, "ann@example.org does not have the scope `view`"),
            (sign(exp=now - timedelta(minutes=1)), 401, "expired"),
            (sign(iss="https://evil"), 401, "issuer"),
            (sign(aud="another"), 401, "Audience"),
            (sign(other), 401, "Signature"),
            (sign(other, kid="2"), 401, "key"),
            (sign(hashlib.sha256(public).digest(), "HS256"), 401, "alg"),
            (sign(None, "none"), 401, "alg"),
            ("ann@example.org", 401, "segments"),
            ("", 401, "Sign in"),
        ):
            answer = await browser.get("/jobs", headers={"X-Assertion": assertion})
            assert (answer.status_code, said in answer.json()["detail"]) == (status, True), answer.text
    async with browse(jwt_keys=f"{jwks}/none", **settings) as browser:
        answer = await browser.get("/jobs", headers={"X-Assertion": sign()})
        assert (answer.status_code, "keys" in answer.json()["detail"]) == (503, True)
    with pytest.raises(SettingsError, match="TIDELOG_MONITOR_JWT_AUDIENCE"):
        browse(user_header="X-Assertion", jwt_keys=jwks, jwt_issuer="https://proxy")


@pytest.mark.parametrize("sent", ["/ops/jobs", ""], ids=["kept", "removed"])
async def test_all_addresses_are_below_the_prefix_of_a_proxy(
    browse: Browse, access_file: AccessFile, sent: str
) -> None:
    token = access_file.add_token("ann", "cancel", None)
    tls = {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "jobs.example.org", "Accept": "text/html"}
    settings = {"prefix": "/ops/jobs", "trusted_proxies": "127.0.0.1", "hosts": "jobs.example.org"}
    async with browse(**settings) as browser:
        to_sign_in = await browser.get(f"{sent}/", headers=tls)
        assert to_sign_in.headers["location"] == "/ops/jobs/sign-in?next=%2Fops%2Fjobs%2F"
        page = await browser.get(f"{sent}/sign-in", headers=tls)
        addresses = re.findall(r'(?:href|src|action)="([^"#]+)"', page.text)
        assert addresses
        assert all(re.match(r"/ops/jobs/(?!/)", address) for address in addresses)
        (style,) = [address for address in addresses if address.endswith(".css")]
        assert (await browser.get(sent + style.removeprefix("/ops/jobs"), headers=tls)).status_code == 200
        done = await browser.post(f"{sent}/sign-in", data={"token": token}, headers={**tls, **SAME_SITE})
        assert done.headers["location"] == "/ops/jobs/"
        assert {"Secure", "Path=/ops/jobs"} <= set(done.headers["set-cookie"].split("; "))
        assert (await browser.get(f"{sent}/healthz")).status_code == 200  # by address, not through the proxy


def test_a_link_is_refused_in_a_folder_without_a_monitor(tmp_path: Path) -> None:
    """It would not be valid anywhere."""
    result = Installation(tmp_path).having(monitor_access=f"{tmp_path}/none.toml").run("monitor", "link")
    assert (result.exit_code, result.stdout) == (2, "")
    assert "in the folder in which the monitor was started" in " ".join(result.stderr.split())


async def test_an_application_can_mount_it_and_say_who_is_signed_in(tmp_path: Path) -> None:
    async def authorize(request: Request) -> Access | None:
        user = request.headers.get("x-session")
        return None if user is None else Access.of(user, "view", "api" if user == "bot" else "web")

    settings = Settings(postgres=f"embedded:{tmp_path}/none", monitor_access=f"{tmp_path}/monitor.toml")
    shop = Starlette(routes=[Mount("/jobs", monitor_app(settings, authorize=authorize))])
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(shop), base_url="https://shop.example"
    ) as browser:
        assert (await browser.get("/jobs/")).status_code == 401
        assert (await browser.get("/jobs/queues", headers={"X-Session": "ann"})).status_code == 503
        page = await browser.get("/jobs/sign-in", headers={"X-Session": "ann"})
        assert 'href="/jobs/static/' in page.text
        assert ">ann<" in page.text
        assert "Sign out" not in page.text, "only the application can do that"
        # Some sign-in proxies add a token to every request, also to those that other web sites cause.
        forged = {"X-Session": "ann", "Authorization": "Bearer x", "Sec-Fetch-Site": "cross-site"}
        assert (await browser.post("/jobs/sign-out", headers=forged)).status_code == 403
        assert (await browser.post("/jobs/sign-out", headers={"X-Session": "bot"})).status_code == 303


async def test_every_answer_has_the_safe_headers(browse: Browse, access_file: AccessFile) -> None:
    async with browse() as browser:
        browser.headers["Authorization"] = f"Bearer {access_file.add_token('ann', 'view', None)}"
        for path, status in (
            ("/sign-in", 200),
            ("/none", 404),
            ("/jobs", 503),
            ("/", 200),
            ("/healthz", 200),
        ):
            answer = await browser.get(path)
            assert answer.status_code == status
            policy = answer.headers["content-security-policy"]
            assert "default-src 'none'" in policy
            assert "unsafe" not in policy
            assert answer.headers["x-content-type-options"] == "nosniff"
            assert answer.headers["cache-control"] == "no-store"
        assert (await browser.get("/readyz")).text == "not ready\n"
        assert (await browser.put("/healthz", headers=SAME_SITE)).headers[
            "content-type"
        ] == "application/problem+json"


@pytest.mark.parametrize("path", ["", "/mounted"])
async def test_requests_are_measured_by_their_routes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    # Other tests may have used up the names.
    unused = Limited(histogram(definitions.REQUESTS), MAX_HISTOGRAMS)
    monkeypatch.setattr("tidelog.monitor.metrics._REQUESTS", unused)

    def count(method: str, route: str, status: int) -> float:
        labels = {
            "http_request_method": method,
            "http_route": route,
            "http_response_status_code": str(status),
        }
        return REGISTRY.get_sample_value("http_server_request_duration_seconds_count", labels) or 0

    requests = [
        ("GET", "/api/v1/queues/{queue}", 503),
        ("GET", "/queues/{queue}", 503),
        ("GET", "", 404),
        ("_OTHER", "", 403),
    ]
    before = [count(*request) for request in requests]
    settings = Settings(postgres=f"embedded:{tmp_path}/none", monitor_access=f"{tmp_path}/monitor.toml")
    app = Starlette(routes=[Mount(path, monitor_app(settings, authorize=lambda _: Access.of("ann", "view")))])
    base = f"http://127.0.0.1{path}"
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=base) as browser:
        for address in ("/api/v1/queues/mail", "/api/v1/queues/reports", "/queues/mail", "/no/such/page"):
            await browser.get(address)
        await browser.request("BREW", "/", headers={"Sec-Fetch-Site": "cross-site"})
    assert [count(*request) for request in requests] == [before[0] + 2, *(count + 1 for count in before[1:])]


async def test_static_files_are_those_of_the_packages_and_nothing_else(browse: Browse) -> None:
    folder = Path(static.__file__).with_name("static")
    vendored = re.findall(r"([0-9a-f]{64})  (\S+)", (folder / "htmx.txt").read_text(encoding="utf-8"))
    assert len(vendored) == 2
    for digest, name in vendored:
        assert hashlib.sha256((folder / name).read_bytes()).hexdigest() == digest
    async with browse() as browser:
        script = await browser.get(static.static_path("monitor.js"))
        assert script.content == (folder / "monitor.js").read_bytes()
        assert "immutable" in script.headers["cache-control"]
        base = static.static_path("monitor.js").rpartition("/")[0]
        for name in ("htmx.txt", "..%2fapp.py", "..%2f..%2fapp.py", "%00", "%c0%ae%c0%ae%2fapp.py"):
            assert (await browser.get(f"{base}/{name}")).status_code == 404


async def test_the_dashboard_of_up_names_its_port_if_the_usual_one_is_taken(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = Settings(monitor_access=str(tmp_path / "monitor.toml"))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        async with open_monitor(settings, port=port, any_port=True):
            said = capsys.readouterr().err
    used = re.search(r"Dashboard: http://127.0.0.1:(\d+) ", said)
    assert used is not None, said
    assert f"Port {port} is taken" in said
    assert f"tidelog monitor link --port {used[1]}`" in said
