"""Why a job is not running: each reason with its details, and several at once."""

import asyncio

import pytest
from tests.admin.doctor.local import PARTITIONS, QUEUES, LocalInstallation, problems
from tests.explain.why.session import Session, session_of
from tests.roles.worker.grants import granted

from tidelog.client.client import Client
from tidelog.client.errors import InvalidCommand, NoProjection
from tidelog.explain.why import asking
from tidelog.roles.engine.decider import RecordDecider
from tidelog.roles.worker.outcomes import timed_out
from tidelog_events.identity import JobId, partition_of
from tidelog_events.instants import format_instant
from tidelog_events.states import JobState

HOUR = 3_600


async def test_a_delayed_job_in_a_paused_queue_without_workers(session: Session) -> None:
    job_id = await session.client.enqueue("work", queue="mail", key="later", delay=HOUR)
    await session.client.pause_queue("mail", actor="ann")
    answer = await session.client.why(job_id)
    assert [reason.code for reason in answer.reasons] == ["queue_paused", "not_due", "no_worker"]
    assert (answer.job_id, answer.state) == (job_id, JobState.SCHEDULED)
    paused, not_due, no_worker = answer.reasons
    assert paused.details["paused_by"] == "ann"
    assert paused.sentence.startswith("Queue mail was paused by ann at 2")
    record = await session.client.get(job_id)
    assert record is not None
    assert not_due.details == {"due_time": format_instant(record.due_time), "attempt": 0}
    assert "The job is due at 2" in not_due.sentence
    assert "in 59 min 5" in not_due.sentence
    assert no_worker.details == {"queue": "mail", "within_seconds": 0, "other_workers": []}

    await session.client.resume_queue("mail")
    assert await session.codes(job_id, later=2 * HOUR) == ["no_worker"]
    await session.claim("mail", wait_seconds=5)
    assert await session.codes(job_id) == ["not_due"]

    with pytest.raises(InvalidCommand):
        await session.client.why("no id")
    async with Client.open(session.log, session.local.topics) as without_postgres:
        with pytest.raises(NoProjection):
            await without_postgres.why(job_id)


async def test_a_retry_a_return_and_a_dead_letter_show_their_cause(session: Session) -> None:
    job_id = await session.client.enqueue("work", queue="mail")
    failure = {"error": "smtp: 421", "failure_detail": "smtp: 421\n  File …"}
    await session.report(await session.run(job_id), "Failure", **failure)
    await session.until(job_id, JobState.SCHEDULED)
    reason = (await session.why(job_id)).reasons[0]
    assert (reason.code, reason.details["last_error"]) == ("not_due", "smtp: 421")
    assert reason.sentence.startswith("Attempt 1 failed: smtp: 421. The next attempt is due at")
    assert reason.sentence.endswith(f" To see the traceback: `tidelog job {job_id}`.")

    job_id = await session.client.enqueue("work", queue="deploying")
    returned = {"reason": "no handler for 'work'", "next_due": "2999-01-01T00:00:00Z"}
    await session.report(await session.run(job_id), "Returned", **returned)
    await session.until(job_id, JobState.SCHEDULED)
    [reason, *_] = (await session.why(job_id)).reasons
    assert reason.sentence.startswith(
        "Attempt 1 was returned: no handler for 'work'. The next attempt is due"
    )

    job_id = await session.client.enqueue("work", queue="failing")
    await session.report(await session.run(job_id), "Failure", error="boom", next_due=None)
    await session.until(job_id, JobState.DEAD_LETTERED)
    [ended] = (await session.why(job_id)).reasons
    assert (ended.code, ended.details["terminal_cause"]) == ("ended", "boom")
    assert f"`tidelog requeue {job_id}`" in ended.sentence


async def test_a_concurrency_limit_names_the_running_jobs(session: Session) -> None:
    await session.client.set_concurrency_limit("narrow", 1)
    first, second = [await session.client.enqueue("work", queue="narrow", key=key) for key in "ab"]
    await session.run(first, "worker-a")
    await session.claim("narrow", "worker-b", wait_seconds=5)
    [reason] = (await session.why(second)).reasons
    assert reason.code == "limit_reached"
    assert (reason.details["limit"], reason.details["leased"]) == (1, 1)
    assert "narrow/a (worker-a)" in reason.sentence
    assert isinstance(reason.details["jobs"], list)
    assert len(reason.details["jobs"]) == 1


async def test_workers_may_be_busy_or_claim_it_soon(session: Session) -> None:
    jobs = [await session.client.enqueue("work", queue="busy", key=key) for key in "abcde"]
    await session.client.pause_job(jobs[3])  # so it does not come before the last one
    await session.run(jobs[0], slots=1)
    [busy] = (await session.why(jobs[-1])).reasons
    assert (busy.code, busy.details["workers"]) == ("workers_busy", ["worker-1"])
    await session.run(jobs[1], "worker-2", slots=2)
    [soon] = (await session.why(jobs[-1])).reasons
    assert (soon.code, soon.details["ahead"]) == ("soon", 1)
    assert "with 1 due job before it in queue busy" in soon.sentence
    for worker_id in ("worker-1", "worker-2"):
        await session.send("busy", "expire_worker", worker_id)
    while await session.codes(jobs[-1]) != ["no_worker"]:
        pass


async def test_handlers_that_hang_are_named(session: Session) -> None:
    hanging, running, waiting = [
        await session.client.enqueue("work", queue="stuck", key=key) for key in "abc"
    ]
    error = timed_out(granted(JobId(hanging), 1), 30.0, hangs=True).error
    await session.report(await session.run(hanging, slots=1), "Failure", error=error, next_due=None)
    await session.until(hanging, JobState.DEAD_LETTERED)
    await session.run(running, slots=1)
    first, second = (await session.why(waiting)).reasons
    assert (first.code, second.code) == ("handlers_hang", "workers_busy")
    assert first.details["handlers"] == [{"wire_name": "work", "attempts": 1}]

    hangs, failed = problems(await session.local.examine("queues", "failures"))
    assert failed.message == "jobs wait for a requeue: stuck (1 dead-lettered)"
    assert hangs.message.startswith(
        "queue stuck: the handler of work did not stop after its timeout in 1 attempt in the last hour"
    )


async def test_parents_of_all_partitions_are_named_with_their_state(session: Session) -> None:
    ended, running, waiting = [
        await session.client.enqueue("work", queue=queue, key="parent", delay=delay)
        for queue, delay in zip(QUEUES, (None, None, HOUR), strict=True)
    ]
    child = await session.client.enqueue("work", queue="family", parents=[ended, running, waiting])
    await session.report(await session.run(ended), "Success")
    await session.until(ended, JobState.SUCCEEDED)
    await session.run(running)
    while (reason := (await session.why(child)).reasons[0]).details["parents_remaining"] != 2:
        pass
    assert reason.code == "awaiting_parents"
    assert reason.details["parents"] == [
        {"job_id": running, "state": "Leased"},
        {"job_id": waiting, "state": "Scheduled"},
    ]
    assert f"Waiting for 2 of its 3 parents: {running} (Leased), {waiting} (Scheduled)" in reason.sentence


async def test_a_batch_waits_for_its_members(session: Session) -> None:
    batch = await session.client.enqueue("work", queue="mail", key="batch", batch=True)
    [reason] = (await session.why(batch)).reasons
    assert (reason.code, reason.details["open"], reason.details["left"]) == ("awaiting_members", True, 0)
    assert reason.sentence.endswith("To close it: `tidelog batch mail/batch --close`.")
    member = await session.client.enqueue("work", queue="mail", member_of=batch)
    await session.client.close_batch(batch)
    [reason] = (await session.why(batch)).reasons
    assert reason.sentence == f"Waiting for 1 member: {member} (Scheduled). Next: `tidelog why {member}`."
    await session.report(await session.run(member), "Failure", error="broken", next_due=None)
    await session.until(batch, JobState.CANCELLED)
    await session.client.revive(batch)
    await session.until(batch, JobState.AWAITING_PARENT)
    [reason] = (await session.why(batch)).reasons
    assert reason.sentence.endswith("are requeued or revived.")


async def test_a_member_that_waits_for_its_batch_is_found(session: Session) -> None:
    """Through another job, and another batch in another partition."""
    batch = await session.client.enqueue("work", queue="mail", key="batch", batch=True)
    outer = await session.client.enqueue("work", queue="other", key="outer", batch=True)
    await session.client.enqueue("work", queue="other", parents=[batch], member_of=outer)
    member = await session.client.enqueue("work", queue="mail", parents=[outer], member_of=batch)
    await session.client.get(outer)
    [reason] = (await session.why(batch)).reasons
    assert reason.details["in_cycle"] == member
    assert "which itself waits for the batch, directly or through other jobs" in reason.sentence
    await session.client.cancel(member)
    [reason] = (await session.why(batch)).reasons
    assert reason.details["in_cycle"] is None


async def test_a_running_job_a_silent_worker_and_an_expired_lease(session: Session) -> None:
    job_id = await session.client.enqueue("work", queue="mail")
    job = await session.run(job_id, "worker-7", lease_seconds=600)
    running = (await session.why(job_id)).reasons[0]
    assert (running.code, running.details["worker_id"]) == ("running", "worker-7")
    assert job.lease_expiry is not None
    assert running.details["lease_expiry"] == format_instant(job.lease_expiry)
    assert "event loop" not in running.sentence
    assert "may block the event loop" in (await session.why(job_id, later=100)).sentence
    silent = (await session.why(job_id, later=400)).reasons[0]
    assert silent.code == "worker_silent"
    assert "Worker worker-7 runs attempt 1, but was last seen 6 min 4" in silent.sentence
    assert await session.codes(job_id, later=601) == ["lease_overdue"]

    await session.client.cancel(job_id, actor="ann")
    while len((answer := await session.why(job_id)).reasons) < 2:
        pass
    assert [reason.code for reason in answer.reasons] == ["running", "cancel_requested"]
    assert answer.reasons[1].details["actor"] == "ann"


async def test_an_engine_that_is_behind_is_named_instead_of_the_workers(session, monkeypatch) -> None:
    job_id = await session.client.enqueue("work", queue="mail")
    job = await session.until(job_id, JobState.SCHEDULED)
    assert await session.codes(job_id) == ["no_worker"]
    decide, has_caught_up = RecordDecider.decide_records, asyncio.Event()

    async def decide_late(*arguments, **options):
        await has_caught_up.wait()
        return await decide(*arguments, **options)

    with monkeypatch.context() as patched:
        patched.setattr(asking, "_BEHIND_SECONDS", 0.05)
        patched.setattr(RecordDecider, "decide_records", decide_late)
        try:
            await session.send("mail", "report", "w", outcomes=[{"job_id": job.job_id, "outcome": "Success"}])
            assert await session.codes(job_id) == ["engine_behind"]
        finally:
            has_caught_up.set()
    await session.client.enqueue("work", queue="mail")
    assert "engine_behind" not in await session.codes(job_id)


async def test_a_job_that_has_ended_during_an_outage_did_not_run_so_long(local: LocalInstallation) -> None:
    async with session_of(local) as session:
        job = await session.run(await session.client.enqueue("work", queue="mail"))
    async with session_of(local, engine=False) as session:
        await session.report(job, "Success")
        await asyncio.sleep(0.15)  # the outage, which must be longer than what counts as on time
    async with session_of(local) as session:
        await session.until(job.job_id, JobState.SUCCEEDED)
        timeline = await session.client.timeline(job.job_id)
    assert [part.kind for part in timeline.after] == ["running", "engine_behind"]


async def test_without_an_engine_and_behind_the_log(local: LocalInstallation) -> None:
    """The job is enqueued while both roles run; then one of them is missing."""
    async with session_of(local) as session:
        job_id = await session.client.enqueue("work", queue="mail", delay=HOUR)
        await session.until(job_id, JobState.SCHEDULED)
    async with session_of(local, engine=False) as session:
        answer = await session.why(job_id)
        assert [reason.code for reason in answer.reasons] == ["no_engine", "not_due", "no_worker"]
        assert answer.reasons[0].details == {"partition": partition_of("mail", PARTITIONS)}
        assert (
            "Start one: `tidelog engine`. If `tidelog up` is running, one of its handlers" in answer.sentence
        )
        pending = await session.client.send("work", queue="mail", key="pending")
        assert await session.codes(pending) == ["no_engine", "may_arrive"]
    async with session_of(local, projector=False) as session:
        await session.client.cancel(job_id)
        behind = (await session.why(job_id)).reasons[-1]
        # The enqueue that waited, and the cancel.
        assert (behind.code, behind.details["events"]) == ("projection_behind", 2)
        unknown = await session.client.enqueue("work", queue="mail", key="not-yet-there")
        assert await session.codes(unknown) == ["projection_behind", "may_arrive"]
