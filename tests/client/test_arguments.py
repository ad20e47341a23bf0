"""Each argument of a method reaches the command, and each error names the call that it is about."""

import inspect
import pickle
import time
import traceback
import tracemalloc
from datetime import UTC, datetime, timedelta

import orjson
import pytest
from tests.client.core_engine import PARTITIONS, until

from tidelog import App, Client, NewJob, Retry, Schedule, Workflow
from tidelog.client.errors import (
    BatchIncomplete,
    BatchNotOpen,
    CommandRefused,
    Conflict,
    Duplicate,
    InvalidCommand,
    NoProjection,
    PayloadTooLarge,
    ReplyTimeout,
    UnknownParent,
    WaitTimeout,
)
from tidelog.testing import Harness
from tidelog_events.codec import encode_command
from tidelog_events.identity import partition_of
from tidelog_events.spellings import matching_tags

app = App()
JOB, SCHEDULE, QUEUE = {"job_id": "q/k"}, {"schedule_id": "q/s"}, {"queue": "q"}
NIGHTLY = Schedule("q/s", "0 3 * * *", "x", time_zone="Europe/Berlin")
NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)

# The method, its arguments, what its command has, and how errors call it.
CALLS = [
    *(
        (name, {**JOB, "if_version": 7}, {"type": name, **JOB, "if_version": 7}, f"{name} of q/k")
        for name in ("cancel", "requeue", "revive", "pause_job", "resume_job", "reschedule", "skip", "purge")
    ),
    ("requeue", {**JOB, "from_step": "pay"}, {"from_step": "pay"}, "requeue of q/k"),
    ("requeue", {**JOB, "fresh": True}, {"fresh": True}, "requeue of q/k"),
    ("requeue", {**JOB, "retry_failed": True}, {"retry_failed": True}, "requeue of q/k"),
    ("reschedule", {**JOB, "due": NEW_YEAR}, {"due_time": "2030-01-01T00:00:00Z"}, "reschedule of q/k"),
    ("close_batch", JOB, {"type": "close_batch", **JOB}, "close_batch of q/k"),
    (
        "signal_job",
        {**JOB, "name": "go", "payload": [1]},
        {"name": "go", "payload": [1]},
        "signal 'go' to q/k",
    ),
    ("signal", {**QUEUE, "key": "go", "payload": [1]}, {**QUEUE, "key": "go", "payload": [1]}, "signal go"),
    ("pause_queue", {**QUEUE, "duration": 9}, {**QUEUE, "duration_seconds": 9}, "pause of q"),
    ("resume_queue", QUEUE, {"type": "resume_queue", **QUEUE}, "resume of q"),
    ("set_concurrency_limit", {**QUEUE, "limit": 3}, {**QUEUE, "limit": 3}, "limit of q"),
    ("set_key_limit", {**QUEUE, "limit": 3}, {"type": "set_key_limit", "limit": 3}, "key limit of q"),
    (
        "set_rate_limit",
        {**QUEUE, "limit": 3, "per": 9, "burst": 2},
        {"type": "set_rate_limit", **QUEUE, "limit": 3, "window_seconds": 9, "burst": 2},
        "rate limit of q",
    ),
    (
        "set_rate_limit",
        {**QUEUE, "limit": 3, "per_key": True},
        {"type": "set_key_rate_limit"},
        "rate limit of q",
    ),
    ("reset_limits", QUEUE, {"type": "reset_limits", **QUEUE}, "reset of the limits of q"),
    ("set_fairness", {**QUEUE, "fair": True}, {**QUEUE, "fair": True}, "fairness of q"),
    (
        "put_schedule",
        {"schedule": NIGHTLY},
        {**SCHEDULE, "time_zone": "Europe/Berlin"},
        "put of schedule q/s",
    ),
    ("remove_schedule", SCHEDULE, {"type": "remove_schedule", **SCHEDULE}, "removal of schedule q/s"),
    ("pause_schedule", SCHEDULE, {"type": "pause_schedule", **SCHEDULE}, "pause of schedule q/s"),
    ("resume_schedule", SCHEDULE, {"type": "resume_schedule", **SCHEDULE}, "resume of schedule q/s"),
    ("trigger_schedule", SCHEDULE, {"type": "trigger_schedule", **SCHEDULE}, "trigger of schedule q/s"),
]
SAFE_TO_REPEAT = {"close_batch", "signal_job", "trigger_schedule"}


@app.job("fail", queue="q", retry=Retry(1))
async def fail(number: int = 0) -> None:
    raise ValueError(number)


@app.job("work", queue="q")
async def work() -> None: ...


def parameters_of(name):
    return inspect.signature(getattr(Client, name)).parameters


def test_all_methods_with_a_command_id_are_listed():
    methods = [name for name, _ in inspect.getmembers(Client, inspect.iscoroutinefunction) if name[0] != "_"]
    assert {name for name in methods if "command_id" in parameters_of(name)} <= {call[0] for call in CALLS}


@pytest.mark.parametrize(("name", "arguments", "fields", "what"), CALLS, ids=[c[0] for c in CALLS])
async def test_a_call_without_a_reply_has_sent_its_arguments_and_says_what_to_do(
    client, engine, name, arguments, fields, what, monkeypatch
):
    # The clock stands still until the command has arrived, or a busy machine would time out before sending.
    began, clock = time.monotonic(), time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: clock() if engine.commands else began)
    engine.loses = lambda _: True
    common = {"actor": "ann", **({"command_id": "c-1"} if "command_id" in parameters_of(name) else {})}
    with pytest.raises(ReplyTimeout) as caught:
        await getattr(client, name)(**arguments, **common, timeout=timedelta(seconds=0.02))
    await until(lambda: bool(engine.commands))
    sent = orjson.loads(encode_command(engine.commands[0]))
    assert sent == {**sent, **fields, **common}

    error = caught.value
    assert (error.job_id, error.command_id) == (arguments.get("job_id"), sent["command_id"])
    assert str(error).startswith(f"No reply to {what} within 0.02 s")
    assert f"serves partition {partition_of('q', PARTITIONS)}." in str(error)
    if name in SAFE_TO_REPEAT:
        advice = "It is safe to repeat it with command_id='c-1'."
    elif "job_id" in arguments:
        advice = "check with `tidelog job q/k`"
    elif "schedule" in name:
        advice = "check with `tidelog schedule q/s`"
    elif name == "signal":
        advice = "check with `tidelog jobs --queue q --state AwaitingParent`"
    else:
        advice = "check with `tidelog queues`"
    assert advice in str(error)


async def test_a_refusal_names_what_does_not_exist(client, engine):
    for name, arguments, _, _ in CALLS:
        if name != "signal_job" and (key := next(iter(arguments))).endswith("_id"):
            with pytest.raises(CommandRefused, match=arguments[key]) as caught:
                await getattr(client, name)(**arguments)
            assert getattr(caught.value, key) == arguments[key]
    assert engine.jobs == {}


@pytest.mark.parametrize(
    ("field", "call"),
    [
        ("key", lambda client: client.enqueue("x", key="a b")),
        ("queue", lambda client: client.enqueue("x", queue="a b")),
        ("data_key", lambda client: client.enqueue("x", data_key="")),
        ("payload", lambda client: client.enqueue("x", data_key="ann")),
        ("payload", lambda client: client.signal("go", 1, data_key="ann")),
        ("data_key", lambda client: client.signal_job("q/k", "go", 1, data_key="")),
        ("payload", lambda client: client.signal_job("q/k", "go", object())),
        ("data_key", lambda client: client.erase("")),
        ("actor", lambda client: client.erase("ann", actor="a" * 201)),
        ("job_id", lambda client: client.rerun("q/none")),
        ("job_id", lambda client: client.steps("q")),
        ("job_id", lambda client: client.timeline("q")),
        ("job_id", lambda client: client.why("q")),
        ("generation", lambda client: client.jobs().rerun(generation=0)),
        ("snapshot", lambda client: client.jobs().cancel(snapshot="?")),
        ("states", lambda client: client.jobs(states="Leased")),
        ("arguments", lambda client: client.jobs().page(arguments="a b c d e f")),
        ("arguments", lambda client: client.jobs().page(arguments="a" * 201)),
        ("tag", lambda client: client.jobs(tags=["a" * 1_000])),
        ("cron", lambda _: Schedule("q/s", "0 0 30 2 *", "x")),
        ("schedule_id", lambda _: Schedule("other/s", "0 3 * * *", work.job())),
    ],
)
async def test_an_invalid_argument_is_named(field, call):
    async with Harness(app) as h:
        with pytest.raises(InvalidCommand) as caught:
            await call(h.client)
        assert caught.value.field == field
        assert caught.value.message in str(caught.value)
        assert h.transitions() == []


async def test_each_refused_job_has_an_error_with_its_cause():
    async with Harness(app) as h:
        await finished(h, "purged")
        await h.advance(timedelta(days=2))
        holder = await h.enqueue(work.job(), key="holder", unique_key="u", delay=60)
        jobs = [
            NewJob(work.job(), key="holder"),
            NewJob(work.job(), key="purged"),
            NewJob(work.job(), key="second", unique_key="u"),
            NewJob(work.job(), key="orphan", parents=[holder, "q/none"]),
            NewJob(work.job(), key="member", member_of=holder),
        ]
        with pytest.raises(BatchIncomplete, match=r"5 of 5 jobs .* q/holder exists already") as caught:
            await h.client.enqueue_many(jobs, on_duplicate="raise")
    live, purged, conflict, orphan, member = errors = caught.value.results
    assert list(map(type, errors)) == [Duplicate, Duplicate, Conflict, UnknownParent, BatchNotOpen]
    assert all(error.job_id == job.job_id in str(error) for error, job in zip(errors, jobs, strict=True))
    assert (live.state, live.purged, purged.purged) == ("Scheduled", False, True)
    assert "`tidelog job q/holder`" in str(live)
    assert "was purged" in str(purged)
    assert conflict.holder_id == member.batch_id == holder
    assert str(orphan).endswith("the parent q/none does not exist")


async def finished(h, key):
    job_id = await h.enqueue(work.job(), key=key)
    await h.run_due()
    return job_id


async def test_a_wait_that_times_out_says_what_is_known():
    async with Harness(app) as h:
        later = await h.enqueue(work.job(), delay=3_600)
        for job_id, known in ((later, "it is Scheduled"), ("q/none", "purged or never enqueued")):
            with pytest.raises(WaitTimeout, match=f"{job_id} did not end within 2 s: .*{known}") as caught:
                await h.client.wait(job_id, timeout=2)
            assert (caught.value.job_id, caught.value.record) == (job_id, h.job(job_id))


async def test_why_and_timeline_need_postgres(client):
    for method in (client.why, client.timeline):
        with pytest.raises(NoProjection, match="opened without Postgres"):
            await method("q/k")


@pytest.mark.parametrize("action", ["cancel", "requeue", "purge", "rerun"])
async def test_the_commands_of_an_action_on_a_list_have_its_id_and_actor(action):
    async with Harness(app) as h:
        await h.enqueue(fail.job())
        await h.enqueue(work.job(), delay=60)
        await finished(h, "done")
        before = len(h.transitions())
        result = await getattr(h.client.jobs(), action)(bulk_id="tidy", actor="ann")
        events = [event for event in h.transitions()[before:] if event.TYPE != "purged"]
    assert (result.bulk_id, result.done) == ("tidy", len(events))
    assert {(event.cause_command_id[:5], event.actor) for event in events} == {("tidy-", "ann")}


async def test_lists_by_schedule_batch_worker_and_time():
    async with Harness(app) as h:
        done = await finished(h, "done")
        await h.advance(60)
        since = h.now
        await h.client.put_schedule(NIGHTLY)
        ticked = await h.client.trigger_schedule("q/s")
        async with h.client.batch(work.job()) as batch:
            member = await batch.enqueue(work.job())

        async def found(**filters):
            return {job.job_id async for job in h.client.jobs(**filters)}

        assert await found(schedule_id="q/s") == {ticked}
        assert await found(member_of=batch.job_id) == {member}
        assert await found(since=since) == await found() - {done}
        assert await found(until=since) == {done}
        assert await found(worker_id="nobody") == set()


def test_a_text_matches_a_label_and_each_pair_that_it_may_be():
    assert matching_tags("a=b=c") == ("a=b=c", ("a", "b=c"), ("a=b", "c"))
    assert matching_tags("=b") == ("=b",)


async def test_a_workflow_starts_in_one_transaction(client, engine, log):
    workflow = Workflow("w")
    first = workflow.add("first", work.job())
    workflow.add("second", work.job(), after=[first])
    await client.start_workflow(workflow)
    assert (log.transactions, len(engine.jobs)) == ([2], 2)


async def test_commands_about_several_jobs_name_the_first_without_a_reply(client):
    commands = [NewJob("x", key=key).command() for key in "ab"]
    with pytest.raises(ReplyTimeout, match=r"enqueue of 2 jobs .* It is safe to repeat the call\.") as caught:
        await client.execute_enqueues(commands, timeout=0.5)
    assert (caught.value.job_id, caught.value.command_id) == ("default/a", commands[0].command_id)


def test_a_request_can_be_pickled():
    assert pickle.loads(pickle.dumps(fail.job(7))) == fail.job(7)  # noqa: S301


@pytest.mark.parametrize("option", ["key", "queue", "priority", "parents", "tags", "signal"])
def test_a_refusal_does_not_repeat_a_huge_input(option):
    with pytest.raises((InvalidCommand, TypeError), match=option) as refused:
        NewJob("work", **{option: "x" * 1_000_000})
    assert len("".join(traceback.format_exception(refused.value))) < 5_000


def test_a_payload_that_is_far_too_large_is_refused_without_being_parsed():
    payload = [[1]] * 200_000
    tracemalloc.start()
    with pytest.raises(PayloadTooLarge) as refused:
        NewJob("work", payload)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 12 * refused.value.size
