"""An engine that is behind, or was away, reads the log before it lets a lease expire."""

import asyncio
from dataclasses import replace

import pytest
from tests.core.playing import claim, enqueue, heartbeat, lease, report, success
from tests.roles.engine.house import FAST_PROCESSOR, on_every_log

from tidelog.log.port import TopicPartition

IN_SMALL_READS = replace(FAST_PROCESSOR, max_commands=2)
BACKLOG = [enqueue(f"other/{number}") for number in range(20)]


async def lease_jobs(house, *job_ids):
    """Lease them to the worker `w` for a minute."""
    await house.send(*map(enqueue, job_ids))
    return await house.ask(claim("q", "w", max_jobs=len(job_ids), command_id="claim"))


@on_every_log
async def test_commands_that_waited_for_an_engine_count_and_the_other_leases_expire_behind_them(house):
    async with house.running():
        granted = await lease_jobs(house, "q/running", "q/finished", "q/recording", "q/dead")
    step = {"type": "record_step", "worker_id": "w", "name": "pay", "value": 1, "command_id": "step"}
    await house.send(
        *BACKLOG,
        heartbeat("w", lease("q/running"), command_id="heartbeat"),
        report("w", success("q/finished"), command_id="report"),
        lease("q/recording", **step),
    )
    house.clock.advance(3_600)
    async with house.running(processor_settings=IN_SMALL_READS):
        await house.until_step("lease_expired q/dead")
        assert (await house.reply("heartbeat"))["leases"][0]["renewed"] is True
        assert (await house.reply("report"))["results"] == ["Applied"]
        assert (await house.reply("step"))["result"] == "Ok"
    assert (await house.steps())[-5:] == [
        "lease_renewed q/running",
        "succeeded q/finished",
        "step_recorded q/recording",
        "lease_expired q/recording",
        "lease_expired q/dead",
    ]
    hellos = [reply for reply in await house.replies() if reply["type"] == "hello"]
    assert {reply["log_renews"] for reply in (granted, *hellos)} == {True}


async def test_an_engine_that_is_up_to_date_refuses_a_report_once_the_lease_has_ended(house):
    async with house.running():
        await lease_jobs(house, "q/a")
        house.clock.advance(60)
        await house.until_step("lease_expired q/a")
        reply = await house.ask(report("w", success("q/a"), command_id="report"))
    assert reply["results"] == ["StaleLease"]


async def test_a_repeated_claim_from_behind_a_backlog_gets_the_jobs_of_the_first(house):
    async with house.running():
        granted = await lease_jobs(house, "q/a")
    await house.send(*BACKLOG, claim("q", "w", command_id="claim"), enqueue("q/last", command_id="last"))
    house.clock.advance(3_600)
    async with house.running(processor_settings=IN_SMALL_READS):
        await house.reply("last")
    _, repeated = (reply for reply in await house.replies() if reply.get("command_id") == "claim")
    assert [job["lease"] for job in repeated["jobs"]] == [granted["jobs"][0]["lease"]]


@pytest.mark.parametrize("cluster", ["memory"], indirect=True)
async def test_an_engine_that_cannot_read_its_backlog_waits_without_spinning(house, cluster):
    """An open transaction of a producer holds back the commands behind it."""
    log = await cluster.connect()
    asked, real_end = [], log.end_offset

    async def end_offset(tp, *isolation):
        asked.append(tp)
        return await real_end(tp, *isolation)

    reads, real_reader = asyncio.Queue(), log.reader

    async def reader(offsets, *isolation):
        opened = await real_reader(offsets, *isolation)
        real_read = opened.read

        async def read(*, max_records, timeout):
            reads.put_nowait(timeout)
            return await real_read(max_records=max_records, timeout=timeout)

        opened.read = read
        return opened

    log.end_offset, log.reader = end_offset, reader
    commands = TopicPartition(house.topics.commands, 0)
    async with house.running(log):
        await lease_jobs(house, "q/a")
        fence = "producer", log.store.open_writer("producer")
        transaction = log.store.begin([house.record_of(enqueue("q/b"))], fence)
        await house.send(heartbeat("w", lease("q/a"), command_id="heartbeat"))
        asked.clear()
        house.clock.advance(3_600)
        while commands not in asked:
            await reads.get()
        while not reads.empty():
            reads.get_nowait()
        assert all([await reads.get() > 0 for _ in range(5)])
        assert asked.count(commands) == 1
        log.store.commit_transaction(transaction)
        log.store.write_markers(transaction)
        assert (await house.reply("heartbeat"))["leases"][0]["renewed"] is True
