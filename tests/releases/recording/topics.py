"""Builds an installation on Kafka with the release that runs this module, and stops its roles one by one.

`kafka.json.gz` then has the files of the broker and of the large values, and a dump of Postgres.
"""

import asyncio
import json
import os
import sys
from collections import Counter
from pathlib import Path

from tests.releases import depot
from tests.releases.broker import running_broker, settings_of
from tests.releases.recording import tenants
from tests.releases.recording.installation import check_log, dump_postgres, save
from tests.releases.recording.processes import run, running, until

from tidelog import App, Settings
from tidelog.log.address import open_log
from tidelog.log.port import TopicSpec
from tidelog_postgres.embedded import EmbeddedPostgres


async def build(address):
    async def until_jobs(**expected):
        async def are_there():
            return Counter([f"{job.state}" async for job in client.jobs(queue="depot")]) == expected

        await until(are_there)

    async def are_written():
        return await depot.read(address, depot.FAILED) and await depot.read(address, depot.SHIPMENTS)

    run("init")
    async with await open_log(address) as log:
        await log.create_topics(
            [TopicSpec(name, 1) for name in (depot.ORDERS, depot.FAILED, depot.SHIPMENTS)]
        )
    source = ("observe", depot.APP, "--observer", "source:ship")
    with running("projector"), running("engine") as engine, running(*source) as reader:
        async with App(Settings()).client() as client:
            with running("worker", depot.APP, "--quarantine-after", "0"):
                with running(
                    "observe", depot.APP, "--observer=sink:ship", "--observer=sink:ship:dead-letters"
                ):
                    await depot.produce(address, depot.WRITTEN)
                    await until(are_written)
                await depot.produce(address, depot.UNWRITTEN)
                await until_jobs(Succeeded=2, Quarantined=2, DeadLettered=1, AwaitingParent=1)
            await depot.produce(address, depot.ENQUEUED)
            await until_jobs(Succeeded=2, Quarantined=2, DeadLettered=1, AwaitingParent=2, Scheduled=1)
        reader.terminate()
        reader.wait()
        await tenants.leave_jobs_waiting()
        await tenants.crash(engine)
    await tenants.enqueue_in_sql(os.environ["TIDELOG_POSTGRES"])
    await depot.produce(address, depot.UNREAD)
    await check_log(address)


def main(target):
    server = EmbeddedPostgres.start_blocking(Path(".tidelog/postgres").resolve())
    try:
        with running_broker(Path("kafka").resolve()) as broker:
            os.environ.update(settings_of(broker, Path.cwd()), TIDELOG_POSTGRES=server.dsn)
            asyncio.run(build(os.environ["TIDELOG_LOG"]))
            broker.shut_down()
        Path("postgres.sql").write_text(dump_postgres(server.dsn), encoding="utf-8")
    finally:
        server.stop_blocking()
    patterns = ("postgres.sql", "kafka/data/**/*", "values/*/large-values/*")
    files = sorted(file for pattern in patterns for file in Path().glob(pattern) if file.is_file())
    # The broker builds its indexes again.
    contents = {
        str(file): file.read_bytes().hex() for file in files if file.suffix not in (".index", ".timeindex")
    }
    save(target / "kafka.json.gz", json.dumps(contents))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
