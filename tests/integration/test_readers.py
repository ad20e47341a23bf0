"""Other programs can read the tables of docs/postgres.md with SQL."""

import asyncio
from uuid import uuid4

import asyncpg
import pytest
from tests.integration.foreign import SECONDS, CommandSender, ForeignWorker, Json
from tests.integration.site import Site

WORKER = "printer-1"
POSITION = "SELECT sequence, pg_sleep(0.02) FROM tidelog.projection_position WHERE partition = $1"


def fill_queue(sender: CommandSender, queue: str) -> Json:
    """Run, retry and cancel jobs, pause the queue, and return the last reply."""

    def request(**command: object) -> Json:
        return sender.request(queue, **command)

    def enqueue(key: str, **fields: object) -> None:
        request(type="enqueue", job_id=f"{queue}/{key}", wire_name="print", **fields)

    enqueue("parent", tags=["urgent", {"customer": "42"}], payload={"n": 10**20})
    enqueue("child", parents=[f"{queue}/parent"], workflow_id="w-1")
    enqueue("dropped", due_time="2100-01-01T00:00:00Z")
    worker = ForeignWorker(sender, WORKER)
    failure = {"error": "out of\x00paper", "failure_detail": "tray 2", "next_due": "2000-01-01T00:00:00Z"}
    worker.report(worker.claim(queue), "Failure", **failure)
    worker.report(worker.claim(queue), "Success", output=[1, "é"], add_tags=["done"])
    request(type="cancel", job_id=f"{queue}/dropped", actor="ann")
    request(type="pause_queue", queue=queue, actor="bob")
    return request(type="set_concurrency_limit", queue=queue, limit=3, actor="bob")


@pytest.mark.main_path
async def test_the_tables_show_what_happened(site: Site, sender: CommandSender) -> None:
    queue = f"prints-{uuid4().hex}"
    parent, child, dropped = (f"{queue}/{key}" for key in ("parent", "child", "dropped"))
    last = await asyncio.to_thread(fill_queue, sender, queue)
    postgres = await asyncpg.connect(site.dsn)
    async with asyncio.timeout(SECONDS):
        while (await postgres.fetchval(POSITION, last["partition"]) or -1) < last["sequence"]:
            continue

    async def rows(query: str, argument: str) -> list[tuple[object, ...]]:
        return [tuple(row) for row in await postgres.fetch(query, argument)]

    assert await rows(
        "SELECT job_id, state, state_ordinal, attempt, parents_remaining, terminal_cause, workflow_id,"
        " payload::text, output::text FROM tidelog.jobs WHERE queue = $1 ORDER BY enqueue_sequence",
        queue,
    ) == [
        (parent, "Succeeded", 3, 2, 0, None, None, '{"n":100000000000000000000}', '[1,"é"]'),
        (child, "Scheduled", 0, 0, 0, None, "w-1", "null", None),
        (dropped, "Cancelled", 4, 0, 0, "ann", None, "null", None),
    ]
    assert await rows(
        "SELECT ordinal, type, state, attempt, worker_id, error, failure_detail"
        " FROM tidelog.job_transitions WHERE job_id = $1 ORDER BY ordinal",
        parent,
    ) == [
        (0, "enqueued", "Scheduled", 0, None, None, None),
        (1, "leased", "Leased", 1, WORKER, None, None),
        (2, "retry_scheduled", "Scheduled", 1, WORKER, "out of\u2400paper", "tray 2"),
        (3, "leased", "Leased", 2, WORKER, None, None),
        (4, "succeeded", "Succeeded", 2, WORKER, None, None),
    ]
    assert await rows(
        "SELECT key, value FROM tidelog.job_tags WHERE job_id = $1 ORDER BY position", parent
    ) == [("urgent", None), ("customer", "42"), ("done", None)]
    assert await rows("SELECT parent_id FROM tidelog.job_dependencies WHERE job_id = $1", child) == [
        (parent,)
    ]
    assert await rows("SELECT paused, concurrency_limit FROM tidelog.queues WHERE queue = $1", queue) == [
        (True, 3)
    ]
    assert await rows(
        "SELECT state, count FROM tidelog.queue_depths WHERE queue = $1 ORDER BY state", queue
    ) == [("Cancelled", 1), ("Scheduled", 1), ("Succeeded", 1)]
    assert await rows(
        "SELECT actor, action, target FROM tidelog.audit"
        " WHERE target LIKE $1 || '%' AND actor IS NOT NULL ORDER BY sequence",
        queue,
    ) == [("ann", "cancel", dropped), ("bob", "pause_queue", queue), ("bob", "set_concurrency_limit", queue)]
    await postgres.close()
