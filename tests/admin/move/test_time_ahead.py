"""The runbook's way out for a partition whose time is far ahead (docs/runbooks/engine-is-down.md)."""

import asyncio
from uuid import uuid4

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from tests.at_work import at_work
from tests.cli.running import Installation
from tests.projections.tables import Tables

from tidelog import Client
from tidelog.log.address import open_log
from tidelog.log.topics import Topics
from tidelog.roles.engine import Engine
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND


def wrong_clock():
    return wall_clock() + 3_000 * SECOND  # Kafka accepts an hour


async def enqueue_in_the_future(address, topics):
    async def server_time(_):
        return wrong_clock()

    async with await open_log(address) as log:
        log.server_time = server_time
        async with at_work(Engine(log, topics, clock=wrong_clock)), Client.open(log, topics) as client:
            await client.enqueue("greet", {"name": "Ada"}, queue="greetings", key="kept", timeout=60)


async def delete_log(address, topics):
    if not address.startswith("kafka://"):
        async with Tables.of(address) as tables:
            await tables.rows("DROP SCHEMA tidelog_log CASCADE")
        return
    names = {spec.name for spec in topics.specs()}
    admin = AIOKafkaAdminClient(bootstrap_servers=address.removeprefix("kafka://"))
    await admin.start()
    try:
        await admin.delete_topics(list(names))
        while names.intersection(await admin.list_topics()):
            pass
    finally:
        await admin.close()


@pytest.mark.long
@pytest.mark.parametrize("log", ["postgres", "kafka"])
def test_a_new_log_has_the_right_time_and_the_unfinished_jobs(tmp_path, postgres_dsn, kafka, log):
    address, topics = postgres_dsn if log == "postgres" else f"kafka://{kafka.address}", Topics(uuid4().hex)
    site = Installation.at(tmp_path).having(log=address, postgres=postgres_dsn, prefix=topics.prefix)
    assert site.run("init").exit_code == 0
    asyncio.run(enqueue_in_the_future(address, topics))
    assert site.run("rebuild").exit_code == 0
    assert "deadlines come early" in site.run("doctor", "--only", "clock").output

    asyncio.run(delete_log(address, topics))
    assert "has had jobs" in site.run("init").output
    assert site.run("init", "--anew").exit_code == 0
    with site.start("up", "shop:app", "--no-monitor") as running:
        running.expect("Tidelog is up")
        site.enqueue("greet", "greetings/delayed", {"name": "Bo"}, "--delay", "20m")
        assert site.run("enqueue-lost", "--all").stdout == "Enqueued 1 job again.\n"
        assert site.run("reschedule", "greetings/kept").exit_code == 0
        assert site.ended("greetings/kept")["state"] == "Succeeded"
        assert site.job("greetings/delayed")["attempt"] == 0
        assert site.run("doctor", "--only", "clock").exit_code == 0
        running.stop()
