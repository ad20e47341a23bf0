"""Which blocks of `running` share a leader, and when a leader gives way."""

from __future__ import annotations

import asyncio
import fcntl
import logging
from contextlib import suppress
from pathlib import Path

import pytest
from tests.cli.running import SECONDS
from tests.providers.postgres import create_database, drop_database
from tests.runtime.test_in_process_guest import installed_schemas, settings, shop, until, work  # noqa: F401

from tidelog import ReplyTimeout, SendUnconfirmed, running

# ruff: noqa: F811


@pytest.fixture
async def other_dsn(postgres_server, template_dsn):
    dsn = await create_database(postgres_server, template_dsn)
    yield dsn
    await drop_database(postgres_server, dsn)


def lock_files(settings):
    return [*Path(settings.store).glob("leader.*")]


def try_lock(file):
    with suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


async def test_installations_that_share_a_store_have_a_leader_each(settings, other_dsn):
    other = settings.model_copy(update={"log": other_dsn, "postgres": other_dsn})
    async with running(shop(settings)) as first, running(shop(other)) as second:
        assert len(lock_files(settings)) == 2
        await work(first)
        await work(second)


async def test_a_leader_whose_file_was_replaced_stops_its_roles_until_the_lock_is_free(
    settings, tmp_path, caplog
):
    caplog.set_level(logging.INFO, "tidelog")
    async with running(shop(settings)) as client:
        await work(client)
        [path] = lock_files(settings)
        with path.open("rb") as old, (tmp_path / "new").open("wb") as new:
            assert not try_lock(old)
            assert try_lock(new)
            caplog.clear()
            (tmp_path / "new").replace(path)
            await until(lambda: try_lock(old))
            with suppress(ReplyTimeout, SendUnconfirmed):
                async with asyncio.timeout(SECONDS):
                    while True:  # until no engine replies
                        await client.enqueue("work", timeout=0.5)
        await until(lambda: "leads on this host" in caplog.text)
        await work(client)
