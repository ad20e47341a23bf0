"""A running monitor, and monitors without services."""

import asyncio
import re
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

import httpx
import pytest
from playwright.sync_api import Browser, Page, expect
from tests.cli.running import SECONDS, Installation
from tests.monitor.chromium import launched

from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import AccessFile
from tidelog.settings import Settings

_NO_IDLE_CONNECTIONS = httpx.Limits(max_keepalive_connections=0)
"""A connection would outlive its test, and the server could close it just as the next test uses it."""


class _Projected(Installation):
    """Its commands return when the tables show their effect. Pages may be half a second behind the log."""

    def run(self, *arguments: str):
        result = super().run(*arguments)
        if arguments[0] != "monitor" and "--json" not in arguments:
            super().run("queues", "--json")
        return result


@contextmanager
def _without_running_loop() -> Iterator[None]:
    """Let a command run its own event loop. Playwright's counts as running, although it is suspended."""
    suspended = asyncio._get_running_loop()  # noqa: SLF001
    asyncio._set_running_loop(None)  # noqa: SLF001
    try:
        yield
    finally:
        asyncio._set_running_loop(suspended)  # noqa: SLF001


@dataclass(frozen=True, slots=True)
class Site:
    """An installation with `tidelog up`, and the address of its monitor."""

    installation: Installation
    address: str

    def run(self, *arguments: str) -> str:
        """The output of a command, which must succeed. It does not wait for the tables."""
        with _without_running_loop():
            result = Installation.run(self.installation, *arguments)
        assert result.exit_code == 0, result.output
        return result.stdout.strip()

    def token(self, name: str, scopes: str) -> str:
        """A new token."""
        return self.run("monitor", "token", name, "--scopes", scopes)

    def link(self) -> str:
        """A new sign-in link."""
        return self.run("monitor", "link")

    def api(self, name: str, scopes: str) -> httpx.Client:
        """A client with a new token."""
        return httpx.Client(
            base_url=self.address,
            headers={"Authorization": f"Bearer {self.token(name, scopes)}"},
            timeout=SECONDS,
            limits=_NO_IDLE_CONNECTIONS,
        )

    @contextmanager
    def browser(self) -> Iterator[httpx.Client]:
        """A client that has signed in with a link, and sends what browsers send."""
        with httpx.Client(
            base_url=self.address,
            headers={"Sec-Fetch-Site": "same-origin", "Accept": "text/html"},
            follow_redirects=True,
            timeout=SECONDS,
            limits=_NO_IDLE_CONNECTIONS,
        ) as browser:
            assert browser.get(self.link()).status_code == 200
            yield browser


@pytest.fixture(scope="package")
def site(own_postgres) -> Iterator[Site]:
    """The installation, shared by all tests. Each uses its own queues and keys."""
    with own_postgres() as folder:
        installation = _Projected.at(folder).having(
            monitor_access=f"{folder}/monitor.toml", trace_url="https://traces.example/{trace_id}"
        )
        with installation.start("up", "shop:app", "--quarantine-after", "0") as process:
            line = process.expect("Dashboard: ")
            # A problem, which the monitor finds within ten seconds.
            assert installation.run("pause", "waiting").exit_code == 0
            installation.enqueue("greet", "waiting/late", {"name": "x"})
            site = Site(installation, line.split()[1].partition("/sign-in")[0])
            yield site
            with site.api("stopping", "all") as api, api.stream("GET", "/api/v1/events") as events:
                next(events.iter_lines())
                url = httpx.URL(site.address)
                with socket.create_connection((url.host, url.port)) as endless:
                    head = f"Host: {url.netloc.decode()}\r\nAuthorization: {api.headers['Authorization']}\r\n"
                    endless.sendall(
                        f"POST /api/v1/jobs HTTP/1.1\r\n{head}Content-Length: 9\r\n\r\n[".encode()
                    )
                    running = len(process.said)
                    process.signal(signal.SIGTERM)
                    assert process.end() == 0
            assert "Traceback" not in "".join(process.said[running:])  # before, jobs have failed
            said = "".join(process.said)
            assert "Unexpected error" not in said
            assert re.search(r"tidelog_[\w-]{43}", said) is None  # a token


Browse: TypeAlias = Callable[..., httpx.AsyncClient]


@pytest.fixture
def access_file(tmp_path: Path) -> AccessFile:
    return AccessFile(str(tmp_path / "monitor.toml"))


@pytest.fixture
def browse(tmp_path: Path, access_file: AccessFile) -> Browse:
    """Open a client of a new monitor. Its Postgres does not exist, so pages with data answer 503."""

    def open_client(
        peer: str = "127.0.0.1",
        address: str = "http://127.0.0.1:8377",
        postgres: str | None = f"embedded:{tmp_path}/none",
        **changes: str,
    ) -> httpx.AsyncClient:
        settings = Settings.model_validate(
            {
                **({} if postgres is None else {"postgres": postgres}),
                "monitor_access": str(access_file.path),
                **{f"monitor_{name}": value for name, value in changes.items()},
            }
        )
        app = monitor_app(settings)
        return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(peer, 1)), base_url=address)

    return open_client


@pytest.fixture(scope="module")
def chrome(chromium: str) -> Iterator[Browser]:
    with launched(chromium) as browser:
        yield browser


@pytest.fixture
def tab(chrome: Browser, site: Site) -> Iterator[Page]:
    """A tab of a new browser profile that has signed in to `site`. An error in a script fails the test."""
    with chrome.new_context(base_url=site.address) as context:
        page = context.new_page()
        errors: list[Exception] = []
        page.on("pageerror", lambda error: errors.append(error))
        page.goto(site.link())
        expect(page.locator("h1")).to_have_text("Now")
        yield page
    assert not errors
