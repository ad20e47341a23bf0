"""Enqueueing one job: options, checks, duplicates."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from tests.client.core_engine import CoreEngine, ProbedLog, running_engine, until

from tidelog.app import App
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import (
    Duplicate,
    InvalidCommand,
    PayloadTooLarge,
    TooManyParents,
    UnknownParent,
    WireNameTooLong,
)
from tidelog.handler.definitions import JobRequest, Retry
from tidelog_events.identity import QueueName
from tidelog_events.instants import from_datetime
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy
from tidelog_events.states import DependencyMode, JobState

REQUEST = JobRequest("send", b"[1]", QueueName("billing"), RetryPolicy(3))


async def test_defaults(client: Client, engine: CoreEngine) -> None:
    job_id = await client.enqueue("resize", {"w": 80})

    queue, _, key = job_id.partition("/")
    assert queue == "default"
    assert len(key) == 32
    assert key[12] == "7"
    job = engine.jobs[job_id]
    assert (job.wire_name, job.payload, job.state) == ("resize", b'{"w":80}', JobState.SCHEDULED)
    assert job.retry == DEFAULT_RETRY
    assert client.pending == 0

    job_id = await client.enqueue(REQUEST)
    await until(lambda: job_id in engine.jobs)
    assert (engine.jobs[job_id].queue, engine.jobs[job_id].retry) == ("billing", RetryPolicy(3))


async def test_all_options_reach_the_engine(client: Client, engine: CoreEngine) -> None:
    parent = await client.enqueue("parent", key="p", queue="other")
    due = datetime(2031, 5, 6, 7, 8, 9, 10, tzinfo=timezone(timedelta(hours=2)))
    job_id = await client.enqueue(
        REQUEST,
        queue="other",
        key="invoice-42",
        due=due,
        parents=[parent, parent],
        mode="OnAnyTerminal",
        tags=["urgent", ("customer", "42"), {"region": "eu"}, "urgent"],
        retry=Retry(max_attempts=5, delays=[1, 2.5]),
        trace_context="00-abc",
        workflow_id="wf",
        actor="ann",
        command_id="c-1",
    )

    assert job_id == "other/invoice-42"
    job = engine.jobs[job_id]
    assert job.due_time == from_datetime(due)
    assert job.mode is DependencyMode.ON_ANY_TERMINAL
    assert job.parents_remaining == 1
    assert job.tags == ("urgent", ("customer", "42"), ("region", "eu"))
    assert job.retry == Retry(5, [1, 2.5]).policy
    assert (job.trace_context, job.workflow_id) == ("00-abc", "wf")
    assert engine.commands[-1].command_id == "c-1"


async def test_delay_counts_from_now(client: Client, engine: CoreEngine) -> None:
    delay = timedelta(seconds=60.5)
    earliest = from_datetime(datetime.now(UTC) + delay)
    jobs = [await client.enqueue("x", delay=60.5), await client.enqueue("x", delay=delay)]
    latest = from_datetime(datetime.now(UTC) + delay)
    await until(lambda: len(engine.jobs) == 2)
    assert all(earliest <= engine.jobs[job_id].due_time <= latest for job_id in jobs)


async def test_duplicates(client: Client, engine: CoreEngine) -> None:
    first = NewJob("x", 1, key="k")
    assert await client.enqueue(first, on_duplicate="raise") == "default/k"
    assert await client.enqueue("x", 2, key="k") == "default/k"
    with pytest.raises(Duplicate, match="default/k exists already") as caught:
        await client.enqueue("x", 2, key="k", on_duplicate="raise")
    assert caught.value.job_id == "default/k"
    with pytest.raises(ValueError, match="on_duplicate is 'Raise'"):
        await client.enqueue("x", on_duplicate="Raise")  # type: ignore[arg-type]

    # A repeated command is not a duplicate.
    assert await client.enqueue(first, on_duplicate="raise") == "default/k"
    assert {job_id: job.payload for job_id, job in engine.jobs.items()} == {"default/k": b"1"}


async def test_wrong_arguments_are_rejected_with_a_hint(client: Client) -> None:
    app = App()

    @app.job("greet")
    def greet() -> dict[str, str]:
        return {}

    wrong: list[tuple[Any, str]] = [
        (greet, r"<job 'greet' on default> is a handler\. Pass the result of its \.job\(\.\.\.\)"),
        (greet(), r"\{\} is not a job\. Pass the result of handler\.job\(\.\.\.\)"),
    ]
    for job, message in wrong:
        with pytest.raises(TypeError, match=message):
            await client.enqueue(job)
        with pytest.raises(TypeError, match=message):
            await client.enqueue_many([job])
        with pytest.raises(TypeError, match=message):
            app.schedule("default/greetings", "0 3 * * *", job)
    with pytest.raises(TypeError, match=r"retry is 3; write Retry\(max_attempts="):
        await client.enqueue(greet.job(), retry=3)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"handler\.job\(order=…\).* enqueue\('charge', {'order': …}\)"):
        await client.enqueue("charge", order=1)  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="'send' already has a payload"):
        await client.enqueue(REQUEST, {"a": 1})
    with pytest.raises(ValueError, match="already has its payload and options"):
        await client.enqueue(NewJob("x"), key="other")


@pytest.mark.parametrize(
    ("build", "error", "message"),
    [
        (lambda: NewJob("x", "a" * 65_535), PayloadTooLarge, "65537 bytes .* 65536"),
        (lambda: NewJob("w" * 129), WireNameTooLong, "129 characters; the limit is 128"),
        (lambda: NewJob("x", parents=[f"q/{n}" for n in range(17)]), TooManyParents, "17 .* 16"),
        (lambda: NewJob("x", queue=""), InvalidCommand, "queue '' is not a queue name"),
        (lambda: NewJob("x", key="a b"), InvalidCommand, "key 'a b' must be 1 to 100 characters"),
        (lambda: NewJob("x", float("nan")), InvalidCommand, "payload is "),
        (lambda: NewJob("x", parents="q/1"), InvalidCommand, r"parents is 'q/1'; it must be a list"),
        (lambda: NewJob("x", tags="urgent"), InvalidCommand, r"must be a list: \['urgent'\]"),
        (lambda: NewJob("x", tags={"a": "b"}), InvalidCommand, "must be a list"),  # type: ignore[arg-type]
        (lambda: NewJob("x", tags=["t" * 201]), InvalidCommand, r"tags\[0\]"),
        (
            lambda: NewJob("x", delay=1, due=datetime.now(UTC)),
            ValueError,
            "both delay .* and due .* are given",
        ),
        (lambda: NewJob("x", delay=-1), ValueError, "delay is -1 s"),
        (lambda: NewJob("x", delay=float("nan")), ValueError, "delay is nan s"),
        (lambda: NewJob("x", due=datetime(2030, 1, 1)), ValueError, "^due: "),  # noqa: DTZ001
    ],
)
def test_malformed_jobs_are_rejected_before_sending(
    build: Callable[[], NewJob], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        build()


def test_limits_are_inclusive() -> None:
    NewJob("x", "a" * 65_534)
    NewJob("w" * 128)
    NewJob("x", parents=[f"q/{n % 16}" for n in range(40)])
    # Python writes "1e+16,", which is over the limit. Engines write "1e16,".
    assert len(NewJob("x", [1e16] * 10_922).command().payload) <= 65_536


async def test_rejections_of_the_engine(client: Client, engine: CoreEngine) -> None:
    with pytest.raises(UnknownParent, match=r"default/child was not enqueued.*default/nobody"):
        await client.enqueue("x", key="child", parents=["default/nobody"])
    nested: list[object] = []
    for _ in range(600):
        nested = [nested]
    with pytest.raises(InvalidCommand, match="payload") as caught:
        await client.enqueue("x", nested)
    assert caught.value.field == "payload"
    assert engine.jobs == {}


async def test_send_does_not_wait_for_an_engine(client: Client, log: ProbedLog) -> None:
    job_id = await client.send("x", {"n": 1}, key="k")
    assert job_id == "default/k"
    assert log.appends == [1]
    async with running_engine(log.store) as engine:
        await client.enqueue("after")  # on the same queue, so it is decided later
        assert engine.commands[0].reply_to is None
        assert engine.jobs[job_id].payload == b'{"n":1}'
