"""Chromium for tests."""

from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, Page, expect, sync_playwright
from tests.cli.running import SECONDS


@contextmanager
def launched(program: str) -> Iterator[Browser]:
    """A browser without a window."""
    with sync_playwright() as playwright:
        arguments = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        browser = playwright.chromium.launch(executable_path=program, args=arguments)
        expect.set_options(timeout=SECONDS * 1_000)  # updates come less often on a busy machine
        yield browser
        expect.set_options(timeout=None)
        browser.close()


def confirm(page: Page) -> None:
    """Answer the open question with yes."""
    page.get_by_role("dialog").get_by_role("button").last.click()
