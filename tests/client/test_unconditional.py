"""The core accepts every job whose enqueue may return before the reply, whatever state it has."""

import random
from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from tests.client.core_engine import TOPICS

from tidelog import App, Debounce, NewJob, Retry, Settings, Signal, TidelogError
from tidelog.client.building.job_options import JobOptions
from tidelog.client.client import Client
from tidelog.client.sending import unconfirmed
from tidelog_events.bounds import MAX_JSON_DEPTH, MAX_PAYLOAD_BYTES, MAX_WIRE_NAME_CHARS
from tidelog_events.instants import MAX_SECONDS
from tidelog_events.replies import Result

TEXTS = ["a", "a", "b", "", " ", "\x00", "\ud800", "é" * 200, "😀" * 255, '"\\', "x" * 256]
SECONDS = [0, 1e-9, 1, 1, MAX_SECONDS, MAX_SECONDS + 1, timedelta(days=1), -1, float("nan")]
TIMES = [datetime(year, 12, 31, tzinfo=UTC) for year in (1, 1969, 2000, 2100, 9999)]
ODD_OPTIONS = {
    "queue": ["default", "other", "q" * 100],
    "key": ["a", "b"],
    "command_id": ["a", "b"],
    "delay": SECONDS,
    "due": TIMES,
    "expires_in": SECONDS,
    "deadline": TIMES,
    "cancel_at_deadline": [True, False],
    "tags": [[text] for text in TEXTS]
    + [[{"a": text}] for text in TEXTS]
    + [["a", "a"], [*map(str, range(32))]],
    "retry": [Retry(1), Retry(1_000), Retry(2, max_expiries=1)],
    "trace_context": TEXTS,
    "actor": TEXTS,
    "priority": ["lowest", "critical", 0, 4, 5, True],
    "signal": [Signal(), *(Signal(text) for text in TEXTS), *(Signal("a", each) for each in SECONDS)],
    "concurrency_key": TEXTS,
    "order_key": TEXTS,
    "continue_on_failure": [True, False],
    "debounce": [False, Debounce("a", quiet=1, at_most=2)],
    "unique_key": ["a"],
    "on_conflict": ["reject", "replace"],
    "parents": [[], ["default/missing"]],
    "mode": ["OnSuccess", "OnFailure"],
    "batch": [True, False],
    "member_of": ["default/missing"],
    "workflow_id": TEXTS,
    "data_key": [None],
}
VALUES = [
    None,
    1e16,
    1e-7,
    1e308,
    -0.0,
    2**63,
    2**64,
    10**400,
    float("inf"),
    {"$encrypted": 1},
    {1: 2},
    *TEXTS,
]

app = App(Settings())


@app.job("typed")
async def typed(value: Any) -> None: ...


def odd_payload(chance):
    """A value that may be deeply nested, or repeated up to about the largest size."""
    value = chance.choice(VALUES)
    match chance.choice(["alone"] * 8 + ["nested", "large"]):
        case "nested":
            for _ in range(chance.choice([200, *range(MAX_JSON_DEPTH - 3, MAX_JSON_DEPTH + 2)])):
                value = [value]
        case "large":
            value = [value] * 50
            size = len(typed.job([value, ""]).payload)
            value = [value, "x" * (MAX_PAYLOAD_BYTES - size + chance.choice([0, 0, 1, 9, 10, 11]))]
    return value


def odd_job(chance):
    names = chance.sample(sorted(ODD_OPTIONS), chance.randrange(4))
    options = {name: chance.choice(ODD_OPTIONS[name]) for name in names}
    if "parents" in options:
        options["queue"] = "default"  # this engine sends no messages between partitions
    if chance.random() < 0.5:
        return NewJob(typed.job(odd_payload(chance)), **options)
    wire_name = chance.choice(["plain"] * 20 + ["w" * MAX_WIRE_NAME_CHARS, *TEXTS])
    return NewJob(wire_name, odd_payload(chance), **options)


def test_the_generated_jobs_have_every_option():
    assert ODD_OPTIONS.keys() == JobOptions.__optional_keys__


@pytest.mark.parametrize("seed", range(5))
async def test_no_job_that_goes_ahead_is_refused(log, engine, monkeypatch, seed):
    monkeypatch.setattr(unconfirmed, "_MAX_LEAD_SECONDS", 3_600)
    chance = random.Random(seed)  # noqa: S311
    replies, returned, raised = [], [], Counter()
    engine.loses = replies.append
    async with Client.open(log, TOPICS) as client:
        await client.pause_queue("other")
        for _ in range(400):
            try:
                job = odd_job(chance)
            except TidelogError, ValueError, TypeError:
                continue
            try:
                await client.enqueue(job)
            except TidelogError:
                raised[job.is_unconditional] += 1
            else:
                returned.append(job)
        for queue in {job.queue for job in returned}:
            await client.enqueue("last", queue=queue, key="last")

    ahead = {job.command_id for job in returned if job.is_unconditional}
    assert len(ahead) > 50
    assert [reply.result for reply in replies if reply.command_id in ahead] == [Result.OK] * len(ahead)
    assert raised.keys() == {False}
