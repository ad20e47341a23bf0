"""`docker compose up` on the volume `postgres` of an earlier release, which has the log."""

import asyncio
import time
from dataclasses import replace

import pytest
from confluent_kafka.admin import AdminClient
from tests.deploy.containers import KAFKA, POSTGRES_ONLY, SECONDS, Host, from_compose, moving
from tests.providers.kafka import running_own_kafka
from tests.providers.waiting import wait_until
from tests.releases.continuing.shop import assert_reads_as_stored
from tests.releases.stored import KEEP_EVERYTHING, Release

from tidelog.log.address import open_log
from tidelog.log.postgres.log import PostgresLog

pytestmark = pytest.mark.long

DIE_AFTER = """
import os, signal, sys
from tidelog.cli import main
from tidelog.log.postgres.moving import MovingLog

name = sys.argv.pop(1)
step = getattr(MovingLog, name)

async def die(*arguments, **options):
    await step(*arguments, **options)
    os.kill(os.getpid(), signal.SIGKILL)

setattr(MovingLog, name, die)
main()
"""
STEPS = ("pause", "leave", "refuse_commands", "close_commands")
"""Before the switch; after it; once the new log has all topics; before the outbox exists."""


def topics_on_kafka(host: Host) -> set[str]:
    async def describe():
        names = [f"{host.settings['TIDELOG_PREFIX']}.{name}" for name in ("transitions", "replies")]
        async with await open_log(host.kafka) as log:
            return {name.partition(".")[2] for name in await log.describe_topics(names)}

    return asyncio.run(describe())


def refusal(host: Host, container) -> str:
    started = host.start(container)
    assert started.end() > 0, started.said
    return " ".join(started.said.split())


def kill_after(host: Host, init, step: str) -> None:
    killed = host.start(replace(init, command=["python", "-c", DIE_AFTER, step, *init.command[1:]]))
    assert killed.end() == -9, killed.said


def run_a_job(host: Host, services, key: str) -> None:
    host.up({name: replace(services[name], replicas=1) for name in ("init", "engine", "projector", "worker")})
    host.installation.enqueue("send-invoice", f"billing/{key}", {"order_id": key})
    assert host.ended(f"billing/{key}")["state"] == "Succeeded"
    host.down()


@pytest.fixture
def host_with_own_broker(tmp_path, postgres_dsn):
    """Stored installations have the default prefix."""
    (tmp_path / "kafka").mkdir()
    with (
        running_own_kafka(tmp_path / "kafka") as broker,
        Host(tmp_path, postgres_dsn, broker.address) as host,
    ):
        host.settings = {**KEEP_EVERYTHING, "TIDELOG_PREFIX": "tidelog"}
        yield host


@pytest.mark.parametrize(
    ("version", "kills"), [("0.2.0", ()), ("0.3.0", STEPS)], ids=["0.2.0", "0.3.0-killed"]
)
def test_a_stored_log_moves_whole(host_with_own_broker: Host, version, kills) -> None:
    host, release, services = host_with_own_broker, Release(version), from_compose(*KAFKA)
    stored, init = release.json("installation.json"), services["init"]
    asyncio.run(release.restore(host.postgres, host.folder))
    assert "Either keep the log there" in refusal(host, init)
    assert not topics_on_kafka(host)
    for step in kills:
        kill_after(host, moving(init) if step in STEPS[:2] else init, step)
        if step == STEPS[0]:
            assert "nothing was moved" in refusal(host, init)
        # Without this topic no role starts, even if Docker restarts one.
        assert ("replies" in topics_on_kafka(host)) == (step in STEPS[2:])
    host.run(init if kills else moving(init))
    assert "all topics exist" in host.run(init)  # the second `up`
    # A killed move stays a member of the observers' groups until its session ends.
    wait_until(
        lambda: not any(each["processes"] for each in host.installation.json("observers")["observers"]),
        SECONDS,
    )
    assert_reads_as_stored(host.installation, stored)

    host.up({name: services[name] for name in ("init", "engine", "projector")})
    # Commands that no engine had read have moved too, and SQL now enqueues through the outbox.
    ((from_sql,),) = host.query("SELECT tidelog.enqueue('echo', '{}', queue => 'orders')")
    expected = {from_sql, *stored["undecided"], *stored["jobs"]}
    wait_until(
        lambda: expected <= {job_id for (job_id,) in host.query("SELECT job_id FROM tidelog.jobs")}, SECONDS
    )
    host.down()
    host.run(services["tidelog"], "rebuild")  # now the tables show only what Kafka has
    for job_id, job in stored["jobs"].items():
        found = host.installation.job(job_id)
        assert found["payload"] == job["payload"]
        assert not job["terminal_at"] or (found["state"], found["output"]) == (job["state"], job["output"])
    assert f"TIDELOG_LOG={host.kafka}" in refusal(host, from_compose(*POSTGRES_ONLY)["init"])


def test_a_log_that_cannot_move_stays_in_postgres(host: Host) -> None:
    async def delete_events() -> None:
        async with await PostgresLog.open(host.postgres, clock=lambda: time.time() + 3 * 3_600) as log:
            await log.clean()

    variant = from_compose(*POSTGRES_ONLY)
    run_a_job(host, variant, "first")
    assert "nothing was moved" in refusal(host, from_compose(*KAFKA)["init"])
    assert not topics_on_kafka(host)
    host.up({name: replace(variant[name], replicas=1) for name in ("init", "engine", "projector")})
    wait_until(lambda: host.query("SELECT 1 FROM tidelog.workers HAVING every(left_at IS NOT NULL)"), SECONDS)
    host.down()  # the worker's last commands and events are read now, so they may be deleted
    host.run(variant["tidelog"], "retention", "1h")
    host.query(  # as if the roles had run on
        "INSERT INTO tidelog_log.reported_offsets SELECT DISTINCT p.id, g.name, 1000"
        " FROM tidelog_log.partitions p, tidelog_log.groups g"
        " ON CONFLICT (partition_id, group_name) DO UPDATE SET next_offset = 1000"
    )
    asyncio.run(delete_events())
    assert "were deleted from" in refusal(host, moving(from_compose(*KAFKA)["init"]))
    assert "replies" not in topics_on_kafka(host)
    run_a_job(host, variant, "second")


def test_a_used_log_on_kafka_does_not_replace_the_one_in_postgres(host: Host) -> None:
    on_kafka, variant = from_compose(*KAFKA), from_compose(*POSTGRES_ONLY)
    run_a_job(host, on_kafka, "stale")
    assert "TIDELOG_LOG=kafka://" in refusal(host, variant["init"])  # the variant comes too late
    host.query("DROP SCHEMA tidelog, tidelog_log CASCADE")  # `down --volumes` without the file for Kafka
    run_a_job(host, variant, "current")
    assert "An engine has run on" in refusal(host, on_kafka["init"])

    # With a rebuild, the user has chosen the log on Kafka. Earlier releases allowed that.
    host.run(on_kafka["tidelog"], "rebuild")
    host.run(on_kafka["init"])
    assert host.query("SELECT job_id FROM tidelog.jobs") == [("billing/stale",)]


@pytest.mark.parametrize("step", ["leave", "close_commands"])
def test_no_empty_log_replaces_a_lost_volume_of_kafka(host: Host, step: str) -> None:
    init, variant = from_compose(*KAFKA)["init"], from_compose(*POSTGRES_ONLY)
    host.run(variant["init"])
    host.start(replace(variant["engine"], replicas=1))
    host.start(variant["projector"])
    host.installation.enqueue("send-invoice", "billing/waiting", {"order_id": "1"})
    wait_until(lambda: host.query("SELECT 1 FROM tidelog.jobs"), SECONDS)
    kill_after(host, moving(init), step)

    admin = AdminClient({"bootstrap.servers": host.kafka.removeprefix("kafka://")})
    prefix = host.settings["TIDELOG_PREFIX"]
    admin.delete_topics([name for name in admin.list_topics(timeout=30).topics if name.startswith(prefix)])
    wait_until(lambda: not topics_on_kafka(host), SECONDS)
    assert "the data of the brokers" in refusal(host, init)
    assert not topics_on_kafka(host)
