"""In Chromium, each way into the dashboard leads to the page that the user wanted."""

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect
from tests.cli.running import Installation
from tests.monitor.conftest import Site
from tests.providers.certificates import make_certificate
from tests.providers.nginx import running_nginx


@pytest.fixture
def stranger(chrome: Browser, site: Site) -> Iterator[Page]:
    """A tab of a browser that has not signed in."""
    with chrome.new_context(base_url=site.address) as context:
        yield context.new_page()


def enter(tab: Page, token: str) -> None:
    tab.get_by_label("Token").fill(token)
    tab.keyboard.press("Enter")


def test_a_link_leads_to_the_bookmarked_page_and_may_be_opened_twice(site: Site, stranger: Page) -> None:
    stranger.goto("/queues/waiting")
    expect(stranger.locator("h1")).to_have_text("Sign in")
    link = site.run("monitor", "link")
    assert link.startswith(site.address)
    stranger.goto(link)
    expect(stranger.locator("h1")).to_have_text("Queue waiting")
    stranger.goto(link)
    expect(stranger.locator("h1")).to_have_text("Now")

    stranger.get_by_role("button", name="Sign out").click()
    expect(stranger.locator("h1")).to_have_text("Sign in")
    stranger.goto(link)
    expect(stranger.get_by_role("alert")).to_contain_text("This link has been used")
    expect(stranger.get_by_role("link", name="Sign in")).to_have_count(0)


def test_a_link_in_a_chat_opens_its_page(site: Site, tab: Page) -> None:
    chat = site.address.replace("127.0.0.1", "localhost") + "/chat"  # another site, for cookies
    body = f'<a href="{site.address}/jobs/waiting/late">Look</a>'
    tab.route(chat, lambda route: route.fulfill(content_type="text/html", body=body))
    tab.goto(chat)
    tab.get_by_role("link").click()
    expect(tab.locator("#job-id")).to_have_text("waiting/late")


def test_a_token_is_accepted_after_a_sign_in_in_another_tab(site: Site, stranger: Page) -> None:
    stranger.goto("/queues")
    stranger.context.new_page().goto(site.link())
    enter(stranger, site.token("second-tab", "view"))
    expect(stranger.locator(".user")).to_have_text("second-tab")


@pytest.mark.parametrize("pattern", ["waiting", "wait*"])
def test_a_token_for_one_queue_gets_pages_that_work(site: Site, stranger: Page, pattern: str) -> None:
    site.run(
        "enqueue", "late-elsewhere", "--queue", "unseen", "--key", f"late{len(pattern)}", "--delay", "1d"
    )
    stranger.goto("/")
    enter(stranger, site.token(f"one-queue-{len(pattern)}", f"view:{pattern}"))
    expect(stranger.locator("h1")).to_have_text("Queues")
    links = stranger.get_by_role("navigation", name="Pages").get_by_role("link")
    names = ["Jobs", "Upcoming", "Queues", "Job types", "Schedules"]
    expect(links).to_have_text(names)
    errors: list[Exception] = []
    stranger.on("pageerror", lambda error: errors.append(error))
    site.run("limit", "waiting", str(900 + len(pattern)))
    expect(stranger.locator("#live")).to_contain_text(str(900 + len(pattern)))
    site.run("limit", "waiting", "none")
    assert not errors
    for name in names:
        links.filter(has_text=name).click()
        expect(stranger.locator("h1")).to_have_text(name)
    stranger.get_by_role("searchbox", name="Search").fill("late")
    stranger.keyboard.press("Enter")
    expect(stranger.locator("#job-id")).to_have_text("waiting/late")  # the only hit
    stranger.goto("/jobs?queue=unseen")
    expect(stranger.locator("h1")).to_have_text("Forbidden")


def test_a_typo_in_the_access_file_is_named_as_the_cause(site: Site, stranger: Page) -> None:
    token, path = site.token("typo", "view"), site.installation.folder / "monitor.toml"
    text = path.read_text()
    path.write_text(f"{text}[tokens")
    try:
        stranger.goto("/")
        enter(stranger, token)
        expect(stranger.get_by_role("alert")).to_contain_text("The access file of the monitor is invalid")
    finally:
        path.write_text(text)


def test_behind_a_proxy_with_tls_and_a_prefix_a_sign_in_returns_to_a_live_page(
    site: Site, chrome: Browser, nginx: str, free_port: int, tmp_path: Path
) -> None:
    certificate = make_certificate(tmp_path)
    behind = site.installation.having(monitor_prefix="/ops", monitor_trusted_proxies="127.0.0.1")
    with behind.start("monitor", "--port", "0") as monitor:
        port = urlsplit(monitor.expect("Dashboard: ").split()[1]).port
        tls = f"""
            listen 127.0.0.1:{free_port} ssl;
            ssl_certificate {certificate.file};
            ssl_certificate_key {certificate.key_file};
            proxy_set_header X-Forwarded-Proto $scheme;
            proxy_set_header X-Forwarded-Host $http_host;
        """
        with running_nginx(nginx, port, tls), chrome.new_context(ignore_https_errors=True) as context:
            site.run("limit", "proxied", "1")
            site.run("queues")  # waits for the tables
            tab, address = context.new_page(), f"https://127.0.0.1:{free_port}/ops/queues/proxied"
            tab.goto(f"{address}/")
            enter(tab, site.token("proxied", "view queues"))
            expect(tab).to_have_url(address)
            tab.get_by_role("button", name="Pause").click()
            expect(tab.locator("#notice")).to_have_text("Done.")
            site.run("resume", "proxied")
            expect(tab.get_by_role("button", name="Pause")).to_be_visible()


def test_no_token_is_created_that_could_not_work(tmp_path: Path) -> None:
    def create(folder: Path, *options: str) -> str:
        with Installation(folder).start("monitor", "token", "ann", *options) as process:
            return "".join(process.said) if process.end() else ""

    assert "which has passed" in create(tmp_path, "--expires", "2020-01-01")
    assert "without scopes" in create(tmp_path, "--scopes", " ")
    assert create(tmp_path) == ""
    (inner := tmp_path / "src").mkdir()
    assert f"Run this command in {tmp_path}." in create(inner)
    assert not list(inner.iterdir())
