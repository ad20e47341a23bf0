"""A what-if for one key on real roles, whose controls were set before the period and have changed since."""

import asyncio
import re
from datetime import UTC, datetime

import orjson
import pytest
from tests.at_work import BOUND
from tests.cli.running import Installation
from tests.explain.past.test_real_logs import run_command
from tests.one_process import OnRealLog

JOBS = 8
SECONDS = 0.05


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


async def test_the_client_and_the_command_try_another_limit_for_one_key(postgres_dsn, tmp_path):
    site = OnRealLog(postgres_dsn, postgres_dsn)

    @site.app.job("send", queue="mail")
    async def send() -> None:
        await asyncio.sleep(SECONDS)

    async with site.running(), site.projector(), site.worker(concurrency=JOBS + 1):
        client = site.client
        await client.set_key("mail", "acme", limit=1)
        await client.pause_key("*", "acme")
        await client.pause_key("mail", "suspended")
        since = datetime.now(UTC)
        await client.enqueue(send.job(), concurrency_key="suspended")
        job_ids = [await client.enqueue(send.job(), concurrency_key="acme") for _ in range(JOBS)]
        await client.wait(await client.enqueue(send.job(), concurrency_key="other"), timeout=BOUND)
        await client.resume_key("*", "acme")
        for job_id in job_ids:
            await client.wait(job_id, timeout=BOUND)
        until = datetime.now(UTC)
        await client.set_key("mail", "acme", limit=None)
        await client.resume_key("mail", "suspended")

        found = await client.what_if("mail", since=since, until=until, key="acme", key_limit=JOBS)
        (usage,) = [each async for each in client.key_usage(since=since, concurrency_key="acme")]
        same = await client.what_if("mail", since=since, until=until, key="acme")
        installation = Installation(tmp_path).having(
            log=postgres_dsn, postgres=postgres_dsn, prefix=site.settings.prefix
        )
        period = "--since", since.isoformat(), "--until", until.isoformat()
        command = "what-if", *period, "--queue", "mail", "--key", "acme", "--key-limit"
        printed = orjson.loads((await run_command(installation, *command, str(JOBS), "--json")).stdout)
        table = (await run_command(installation, *command, "1")).stdout

    acme = found.keys[0]
    assert (acme.key, acme.recorded.longest) == ("acme", usage.longest_wait_seconds)
    assert found.recorded.waiting == found.unchanged.waiting == 1
    # Under the recorded limit, the last job has waited for all others. Without it, only for the pause.
    assert same.keys[0].simulated.p50 > acme.simulated.p50 + SECONDS
    assert acme.unchanged == same.keys[0].unchanged == same.keys[0].simulated
    assert acme.simulated.longest >= SECONDS
    assert printed["keys"][0]["simulated"]["p50"] == acme.simulated.p50
    # The limit that the key already had shows no gain, however well the model fits.
    [row] = [line for line in table.splitlines() if line.lstrip().startswith("acme")]
    pairs = re.findall(r"([\d.]+ \w+) → ([\d.]+ \w+)", row)
    assert [before == after for before, after in pairs] == [True] * 3
