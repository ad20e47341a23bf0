"""A bulk action over several partitions and two monitors, while the engine and the projector fail."""

import re
import signal
from contextlib import ExitStack
from uuid import uuid4

import httpx
import pytest
from tests.cli.running import SECONDS, Installation
from tests.providers.waiting import wait_until

from tidelog_events.identity import partition_of


@pytest.mark.long  # each stall lasts until a timeout of the client
@pytest.mark.timeout(300)
def test_the_total_is_true_after_an_engine_and_a_projector_have_stalled(log_address, postgres_dsn, tmp_path):
    installation = Installation(tmp_path).having(
        log=log_address,
        postgres=postgres_dsn,
        prefix=f"bulk{uuid4().hex[:8]}",
        partitions="3",
        monitor_access=f"{tmp_path}/monitor.toml",
    )
    assert installation.run("init").exit_code == 0
    token = installation.run("monitor", "token", "ann", "--scopes", "all").stdout.strip()
    queues = [f"q{number}" for number in range(8)]
    assert len({partition_of(queue, 3) for queue in queues}) == 3
    with ExitStack() as stack:
        engine, projector = (
            stack.enter_context(installation.start(role)) for role in ("engine", "projector")
        )
        monitors = [stack.enter_context(installation.start("monitor", "--port", "0")) for _ in range(2)]
        first, second = (each.expect("Dashboard: ").split()[1] for each in monitors)
        browser = stack.enter_context(
            httpx.Client(headers={"Authorization": f"Bearer {token}"}, timeout=SECONDS)
        )
        jobs = [{"wire_name": "w", "queue": queue} for queue in queues for _ in range(150)]
        wait_until(lambda: browser.post(f"{first}/api/v1/jobs", json={"wire_name": "other"}).is_success)
        browser.post(f"{first}/api/v1/jobs", json=jobs).raise_for_status()
        installation.run("queues")  # waits for the tables
        browser.headers.pop("Authorization")
        browser.headers["Sec-Fetch-Site"] = "same-origin"
        browser.post(f"{first}/sign-in", data={"token": token})
        path = "/bulk/cancel?wire_name=w&at=1"

        def send(monitor: str, page: str) -> str:
            fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page))
            return browser.post(monitor + path, data=fields | {"continue": ""}).raise_for_status().text

        page = browser.get(first + path).text
        assert "Cancel 1,200 jobs?" in page
        for stalled, monitor in ((engine, first), (projector, second)):
            stalled.signal(signal.SIGSTOP)
            try:
                page = send(monitor, page)
            finally:
                stalled.signal(signal.SIGCONT)
            assert "Continue</button>" in page
            assert "nothing happened" not in page
        while "Continue</button>" in page:
            page = send(first, page)
        assert "1,200 jobs cancelled." in page
        assert "had changed" not in page

        # The tables still say "none" when the user takes a limit back.
        csrf = re.search(r'name="csrf" value="([^"]*)"', browser.get(f"{first}/queues/q0").text)[1]
        projector.signal(signal.SIGSTOP)
        try:
            for value in ("1", "none"):
                fields = {"csrf": csrf, "seen": "none", "value": value}
                assert browser.post(f"{first}/queues/q0/limits/limit", data=fields).is_redirect
        finally:
            projector.signal(signal.SIGCONT)
        limits = {each["queue"]: each["concurrency_limit"] for each in installation.json("queues")["queues"]}
        assert limits["q0"] is None
