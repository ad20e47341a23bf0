"""The recipe for splitting a queue serves all parts under a backlog, with two engines."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from tests.docs.blocks import ROOT, blocks_of
from tests.docs.page import Page
from tests.providers.waiting import wait_until

from tidelog import App, NewJob
from tidelog.log.address import open_log


async def serving_engines(dsn):
    async with await open_log(dsn) as log:
        groups = await log.groups("tidelog-engine")
    return sum(bool(member.partitions) for group in groups if group.is_stable for member in group.members)


@pytest.mark.long
def test_no_part_of_a_split_queue_waits_for_the_others(postgres_dsn, tmp_path, monkeypatch):
    # With this pause, a turn has at most 30 jobs, however fast the machine is.
    words = {'print(f"to {customer}: {text}")': 'await __import__("asyncio").sleep(0.05)'}
    with Page(tmp_path, postgres_dsn, monkeypatch, words=words) as page:
        for block in blocks_of(ROOT / "docs" / "scale.md"):
            page.run(block)
        wait_until(lambda: asyncio.run(serving_engines(postgres_dsn)) == 2)
        client, parts = App().sync_client(), [f"mail-{number}" for number in range(8)]
        for part in parts:  # each partition has been taken over when it replies
            client.resume_queue(part, timeout=60)
        payload, due = {"customer": "ann", "text": "hello"}, datetime.now(UTC) + timedelta(seconds=3)
        ids = client.enqueue_many([NewJob("send-mail", payload, queue=part, due=due) for part in parts * 200])
        jobs = sorted((client.wait(job_id, timeout=120) for job_id in ids), key=lambda job: job.terminal_at)
        first_half = Counter(job.queue for job in jobs[:800])
        assert all(first_half[part] >= 30 for part in parts), first_half
        page.end()
