"""What `why` and `doctor` say about order keys, deadlines, rates for each key and timed pauses."""

import asyncio
from datetime import UTC, datetime

import pytest
from tests.admin.doctor.local import problems

from tidelog import Debounce, NewJob, WaitTimeout
from tidelog_events.causes import UNFINISHED_AT_DEADLINE, data_key_erased
from tidelog_events.states import JobState
from tidelog_projections.read import queues
from tidelog_projections.read.keys import busiest_keys


async def messages(session):
    return [finding.message for finding in problems(await session.local.examine("queues"))]


async def test_a_job_waits_for_its_turn_until_the_stopped_key_is_skipped(session):
    first, second, third = [
        await session.client.enqueue("w", queue="bank", order_key="a 7") for _ in range(3)
    ]
    (turn,) = (await session.client.why(third)).reasons
    assert (turn.code, turn.details["ahead"]) == ("awaiting_turn", 2)
    assert f"2 earlier jobs with the order key 'a 7'. The first is {first} (Scheduled)." in turn.sentence

    await session.report(await session.run(first), "Failure", error="no", next_due=None)
    await session.until(first, JobState.DEAD_LETTERED)
    (stopped,) = (await session.why(third)).reasons
    assert stopped.details["first"] == {"job_id": first, "state": "DeadLettered"}
    assert (stopped.code, await session.codes(first)) == ("order_stopped", ["ended", "order_stopped"])
    assert stopped.sentence.endswith(f"`tidelog skip {first}`.")
    finding = f"queue bank: order keys are stopped by a failure: 'a 7' by {first} (2 waiting)"
    assert await messages(session) == [finding]
    await session.client.wait(
        await session.client.enqueue("w", queue="bank", order_key="a 7", expires_in=0.01)
    )
    _, dropped = problems(await session.local.examine("queues"))
    assert dropped.advice.endswith("Resolve the stopped order keys of this queue first.")

    await session.client.skip(first)
    assert (await session.client.why(third)).reasons[0].details["first"]["job_id"] == second
    assert await session.codes(first) == ["ended"]
    assert finding not in await messages(session)


async def test_a_replacing_job_names_the_job_that_it_waits_for(session):
    options = {"queue": "bank", "unique_key": "doc", "on_conflict": "replace"}
    lease = await session.run(old := await session.client.enqueue("w", **options))
    new = await session.client.enqueue("w", **options)
    reason = (await session.client.why(new)).reasons[0]
    assert (reason.code, reason.details["job_id"]) == ("awaiting_replaced", old)
    await session.report(lease, "Success")
    await session.until(old, JobState.SUCCEEDED)
    assert "awaiting_replaced" not in await session.codes(new)


async def test_a_debounced_job_names_the_half_done_job_that_it_waits_for(session):
    options = {"queue": "bank", "debounce": Debounce("doc", quiet=0, at_most=0)}
    lease = await session.run(old := await session.client.enqueue("w", **options))
    await session.send("bank", "record_step", lease.lease_owner, job_id=old, attempt=1, name="step")
    await session.report(lease, "Failure", error="down", next_due="2099-01-01T00:00:00Z")
    *_, new = await session.client.enqueue_many(NewJob("w", **options) for _ in range(150))
    reason = (await session.client.why(new)).reasons[0]
    assert (reason.code, reason.details["job_id"]) == ("awaiting_replaced", old)
    await session.client.cancel(old)
    await session.run(new)
    parts = {part.kind: part.jobs for part in (await session.client.timeline(new)).before}
    assert parts["unique_key"] == (old,)


async def test_waiters_and_why_find_the_job_that_covers_a_change(session):
    client = session.client
    options = {"queue": "bank", "debounce": Debounce("doc", quiet=600, at_most=600)}
    call = asyncio.create_task(client.call("w", key="first", timeout=60, **options))
    await session.until(first := "bank/first", JobState.SCHEDULED)
    dependent = await client.enqueue("w", queue="mail", parents=[first])
    await client.enqueue("w", deadline=datetime(2001, 1, 1, tzinfo=UTC), **options)
    *_, run = await client.enqueue_many(NewJob("w", **options) for _ in range(1_000))
    assert f"The job {run} (Scheduled) covers this change" in (await client.why(first)).reasons[0].sentence
    assert (await client.why(dependent)).reasons[0].details["parents"] == [
        {"job_id": run, "state": "Scheduled"}
    ]
    with pytest.raises(WaitTimeout):
        await client.wait(first, timeout=0)

    await client.reschedule(run)
    await session.report(await session.run(run), "Success", output=7)
    await client.enqueue("w", **options)
    assert (await call, await client.result(first), (await client.wait(first)).job_id) == (7, 7, run)
    await session.until(dependent, JobState.SCHEDULED)


async def test_an_older_change_of_a_debounce_is_not_to_be_requeued(session):
    job_ids = []
    for _ in range(2):
        job_ids.append(
            await session.client.enqueue("w", queue="bank", debounce=Debounce("a", quiet=0, at_most=0))
        )
        await session.report(await session.run(job_ids[-1]), "Failure", error="down", next_due=None)
        await session.until(job_ids[-1], JobState.DEAD_LETTERED)
    older, newer = [(await session.why(job_id)).sentence for job_id in job_ids]
    assert f"`tidelog purge {job_ids[0]}`" in older
    assert "`tidelog requeue" not in older
    assert f"`tidelog requeue {job_ids[1]}`" in newer


async def test_a_job_that_its_deadline_has_dead_lettered_names_the_option_to_cancel_it(session):
    job_id = await session.client.enqueue("w", queue="bank")
    await session.report(await session.run(job_id), "Failure", error=UNFINISHED_AT_DEADLINE, next_due=None)
    await session.until(job_id, JobState.DEAD_LETTERED)
    assert "cancel_at_deadline=True" in (await session.why(job_id)).sentence


async def test_nobody_is_told_to_requeue_a_job_whose_data_was_erased(session):
    erased = await session.client.enqueue("w", queue="bank", order_key="a", workflow_id="flow")
    behind = await session.client.enqueue("w", queue="bank", order_key="a")
    await session.report(await session.run(erased), "Unroutable", reason=data_key_erased("user-1"))
    await session.until(erased, JobState.QUARANTINED)
    ended, stopping = (await session.why(erased)).reasons
    stopped, failed = problems(await session.local.examine("queues", "failures"))
    assert ended.sentence.endswith(f"`tidelog purge {erased}`.")
    skips = [stopping.sentence, (await session.why(behind)).sentence, stopped.advice]
    assert all(text.endswith(f"`tidelog skip {erased}`.") for text in skips)
    assert "requeue" not in "".join([ended.sentence, *skips, stopped.remedy, failed.advice])


async def test_an_inherited_key_in_a_queue_without_limits_is_no_problem(session):
    await session.client.set_key_limit("import", 1)
    job = await session.run(await session.client.enqueue("w", queue="import", concurrency_key="acme"))
    follow_up = {"job_id": "mail/done", "wire_name": "w", "payload": {}, "concurrency_key": "acme"}
    await session.report(job, "Success", follow_ups=[follow_up])
    assert (await session.until("mail/done", JobState.SCHEDULED)).concurrency_key == "acme"
    ignored = "queue mail: jobs have a concurrency key, but it has no effect"
    assert ignored not in await messages(session)

    await session.client.get(await session.client.enqueue("w", queue="mail", concurrency_key="acme"))
    assert ignored in await messages(session)
    await session.client.pause_key("*", "another")
    assert ignored in await messages(session)
    await session.client.pause_key("*", "acme")
    await session.client.schedules()  # waits for the tables, which `doctor` does not
    assert ignored not in await messages(session)


async def test_dropped_jobs_and_settings_for_keys_are_explained(session):
    client = session.client
    await client.pause_queue("sms", duration=3_600)
    late = await client.enqueue("w", queue="sms", deadline=datetime(2020, 1, 1, tzinfo=UTC))
    dropped = await client.enqueue("w", queue="sms", expires_in=0.01)
    await client.cancel(await client.enqueue("w", queue="sms"))
    waiting = [await client.enqueue("w", queue="sms", concurrency_key=key) for key in "abb"]
    await client.wait(dropped)
    assert "because its deadline passed" in (await client.why(late)).sentence
    assert await messages(session) == [
        "queue sms: 2 jobs missed the deadline in the last hour",
        "queue sms: jobs have a concurrency key, but it has no effect",
    ]
    now = (await client.get(waiting[-1])).due_time
    busiest = await session.projection.read(busiest_keys, "sms", now, limit=10, is_sample=True)
    assert [(each.load.key, each.due) for each in busiest.keys] == [("b", 2), ("a", 1)]

    await client.set_rate_limit("sms", 1, per=60, per_key=True)
    paused, limited, _ = (await client.why(waiting[0])).reasons
    assert f", until {paused.details['paused_until']}. " in paused.sentence
    assert limited.details == {"queue": "sms", "key": "a", "limit": 1, "window_seconds": 60}
    assert len(await messages(session)) == 1
    assert await session.projection.read(queues.startable, "sms", now, None, 1) == 2
