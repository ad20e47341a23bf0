"""Takes the pictures of the dashboard in `docs/images`, most with the data of `tidelog demo --incident`.

`make pictures` runs it. It needs Chromium, and the font Inter for the same look (`fonts-inter` in Debian).
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from base64 import b64decode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from playwright.sync_api import Page, sync_playwright
from tests.providers import programs

# ruff: noqa: S603  it runs only our own commands

ROOT: Final = Path(__file__).parents[1]
FOLDER: Final = ROOT / "docs" / "images"
TIDELOG: Final = (sys.executable, "-m", "tidelog")
PICTURES: Final = {
    "dashboard": "/",
    "jobs": "/jobs?queue=mail&tab=failed",
    "requeue": "/jobs?queue=mail&tab=failed > /bulk/requeue",
    "job": "/jobs/billing/invoice-acme",
    "failures": "/failures",
    "upcoming": "/upcoming",
    "queues": "/queues",
    "queue": "/queues/billing",
    "schedules": "/schedules",
    "schedule": "/schedules/reports/stock",
    "workflows": "/workflows",
    "workflow": "/workflows > /workflows/",
    "workers": "/workers",
    "system": "/system",
    "check": "/check",
    "audit": "/audit",
}
"""The page of each picture. After `>`: the first link on the page with this start."""
WIDTH: Final = 1280
MAX_HEIGHT: Final = 900
TALLER: Final = {"job": 1_100, "queue": 1_400}
HEIGHT: Final = """
max => {
  const parts = document.querySelectorAll("nav.pages a, main > :not(h2, table), main > table tbody tr");
  const ends = [...parts].map(part => part.getBoundingClientRect().bottom);
  const shown = ends.filter(end => end <= max);
  return Math.max(...shown) + (shown.length < ends.length ? 1 : 16);
}
"""
"""The height of a picture that cuts nothing in two."""


def save(page: Page, name: str, max_height: int) -> None:
    """Save the top of a page."""
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": page.evaluate(HEIGHT, max_height), "scale": 1}
    # Lossless with this quality, and a quarter of the size of a PNG.
    options = {"format": "webp", "quality": 100, "clip": clip}
    picture = page.context.new_cdp_session(page).send("Page.captureScreenshot", options)
    (FOLDER / f"{name}.webp").write_bytes(b64decode(picture["data"]))


@contextmanager
def running(*arguments: str, folder: str | None = None) -> Iterator[str]:
    """Run a command that serves the dashboard, and yield its sign-in link."""
    command, env = [*TIDELOG, *arguments], {**os.environ, "USER": "ann"}
    with (
        subprocess.Popen(command, cwd=folder, env=env, stderr=subprocess.PIPE, text=True) as process,
        ThreadPoolExecutor(1) as reader,  # it reads to the end before the pipe is closed
    ):
        try:
            lines = iter(process.stderr or ())
            hint = r"to sign in, run `(.*)`(?: in (.*))?\)"
            link_command, place = next(filter(None, (re.search(hint, line) for line in lines))).groups()
            path = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
            link = subprocess.check_output(
                shlex.split(link_command), cwd=place, env=env | {"PATH": path}, text=True
            )
            reader.submit(list, lines)  # a full pipe would stop the process
            yield link.strip()
        finally:
            process.terminate()


def take_steps(chromium: str) -> None:
    """Run an order of the application in the tests until it waits for its approval, and take its picture."""
    with TemporaryDirectory() as folder, sync_playwright() as playwright:
        shutil.copy(ROOT / "tests" / "monitor" / "durable_shop.py", Path(folder) / "shop.py")
        with running("up", "shop:app", folder=folder) as link:
            order = ["fulfil", "--queue", "orders", "--key", "7", "--payload", '{"order": 7}']
            subprocess.run([*TIDELOG, "enqueue", *order], cwd=folder, check=True)
            page = playwright.chromium.launch(executable_path=chromium).new_page(
                base_url=link.partition("/sign-in")[0], viewport={"width": WIDTH, "height": MAX_HEIGHT}
            )
            page.goto(link)
            page.goto("/jobs/orders/7")
            page.get_by_text("The handler waits for the signal").wait_for()
            save(page, "steps", 630)


def take_incident(chromium: str) -> None:
    """Start the demonstration, and take its pictures."""
    with running("demo", "--incident") as link, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium)
        page = browser.new_page(base_url=link.partition("/sign-in")[0])
        page.goto(link)
        page.get_by_text("Job type send-mail").wait_for(timeout=60_000)  # the last problem that is found
        for name, path in PICTURES.items():
            path, _, start = path.partition(" > ")
            max_height = TALLER.get(name, MAX_HEIGHT)
            page.set_viewport_size({"width": WIDTH, "height": max_height})
            page.goto(path)
            if start:
                page.goto(page.locator(f"main a[href^='{start}']").first.get_attribute("href") or "")
            if page.locator("main[hx-swap]").count():  # it has live updates
                page.locator("#freshness").wait_for()
            if name == "queue":
                page.locator("#what-if [name=limit]").fill("3")
                page.get_by_role("button", name="Simulate").click()
                page.locator("#what-if-answer table").wait_for()
            page.wait_for_function("() => !document.querySelector('#why:empty, .time-spent:empty')")
            save(page, name, max_height)
        browser.close()


if __name__ == "__main__":
    executable = programs.chromium()
    take_incident(executable)
    take_steps(executable)
