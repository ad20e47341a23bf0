"""What the tables contain (docs/postgres.md)."""

import random
from datetime import UTC, datetime
from itertools import count, islice

import pytest
from tests.projections.story import DAY, JOB, PARTITION, START, Story, batch_of
from tests.projections.tables import Tables

from tidelog_events.bounds import MAX_CONCURRENCY_LIMIT
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import SECOND
from tidelog_events.jsontext import Json
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.specs import BatchCounts, Progress
from tidelog_events.states import JobState
from tidelog_projections.projection import Projection
from tidelog_projections.read import queues
from tidelog_projections.read.batches import IdleBatch, idle_batches
from tidelog_projections.read.diagnostics import HANGING_QUERY, diagnose
from tidelog_projections.tables.history import History
from tidelog_projections.tables.job_steps import job_steps
from tidelog_projections.tables.position import EventBatch, LoggedEvent

LEASE: dict[str, Json] = {"job_id": JOB, "attempt": 1}


async def test_the_members_of_a_batch_are_read_in_pages(projection: Projection, tables: Tables) -> None:
    story = Story()
    for number in range(502):  # the second batch reuses the id of the first
        if number in (0, 1):
            story.enqueue("default/b", batch=True)
        story.enqueue(f"default/{number}", member_of="default/b")
        if number == 0:
            story.do("cancel", job_id="default/b")
            story.do("purge", job_id="default/b")
    story.do("close_batch", job_id="default/b", actor="ann")
    await projection.apply(batch_of(story.events))
    batch = await projection.job(JobId("default/b"))
    assert batch is not None
    assert batch.batch == BatchCounts(open=False, members=501)
    first = await projection.members(batch)
    rest = await projection.members(batch, after=first[-1].enqueue_sequence)
    assert [job.job_id for job in (*first, *rest)] == [f"default/{number}" for number in range(1, 502)]
    assert len(first) == 500
    assert await tables.rows("SELECT actor, target FROM audit WHERE action = 'close_batch'") == [
        {"actor": "ann", "target": "default/b"}
    ]


async def test_rows_that_exist_do_not_stop_a_large_batch(projection: Projection, tables: Tables) -> None:
    story = Story()
    for number in range(150):
        story.enqueue(f"default/{number}")
    await projection.apply(batch_of(story.events))
    await tables.connection.execute(
        "DELETE FROM projection_position; DELETE FROM jobs WHERE job_id <> 'default/7';"
        " DELETE FROM job_transitions WHERE job_id <> 'default/7'"
    )
    await projection.apply(batch_of(story.events))
    for table in ("jobs", "job_transitions"):
        assert await tables.tuples(f"SELECT count(*) FROM {table}") == [(150,)]  # noqa: S608


async def test_batches_that_are_open_for_a_day_without_a_new_member(projection: Projection) -> None:
    story = Story()
    for name in ("closed", "forgotten", "growing"):
        story.enqueue(f"default/{name}", batch=True)
        story.enqueue(member_of=f"default/{name}", job_id=f"default/{name}-1")
    story.do("close_batch", job_id="default/closed")
    story.pass_time(3 * DAY)
    story.enqueue("default/growing-2", member_of="default/growing")
    story.enqueue("default/new", batch=True)
    await projection.apply(batch_of(story.events))
    [idle] = await projection.read(idle_batches, story.state.now)
    assert idle == IdleBatch(JobId("default/forgotten"), START)


async def test_a_job_has_a_row_with_tags_and_parents(projection: Projection, tables: Tables) -> None:
    story = Story()
    for parent in ("default/b", "default/a"):
        story.enqueue(parent)
    story.enqueue(
        payload={"order": 42},
        due_time="2026-01-01T12:00:00Z",
        parents=["default/b", "default/a", "default/b"],
        tags=["red", {"tenant": "acme"}],
        retry={"max_attempts": 3, "delays": [1, 5]},
        trace_context="00-trace",
        workflow_id="flow",
        schedule_id="default/nightly",
        priority=3,
        unique_key="nightly",
        concurrency_key="acme",
        signal={"key": "paid", "timeout_seconds": 5},
    )
    await projection.apply(batch_of(story.events))
    [row] = await tables.rows(
        "SELECT *, payload::text, retry::text, signal::text FROM jobs WHERE job_id = $1", JOB
    )
    start = datetime(2026, 1, 1, tzinfo=UTC)
    unset = ("output", "lease_owner", "lease_expiry", "leased_at", "terminal_at", "terminal_cause")
    unset += ("deadline", "order_key", "order_position", "wait", "is_follow_up", "tagged_sequence")
    unset += ("superseded_sequence", "debounce_until")
    row = {name: value for name, value in row.items() if not name.startswith("first_")}
    assert row == dict.fromkeys((*unset, "last_error", "failure_group", "batch", "member_of", "progress")) | {
        "job_id": JOB,
        "queue": "default",
        "wire_name": "work",
        "state": "AwaitingParent",
        "state_ordinal": 1,
        "mode": "OnSuccess",
        "payload": '{"order":42}',
        "retry": '{"max_attempts":3,"delays":[1,5]}',
        "trace_context": "00-trace",
        "workflow_id": "flow",
        "schedule_id": "default/nightly",
        "priority": 3,
        "unique_key": "nightly",
        "concurrency_key": "acme",
        "signal": '{"key":"paid","timeout_seconds":5,"received_at":null,"payload":null}',
        "attempt": 0,
        "returned": 0,
        "expired": 0,
        "parents_remaining": 2,
        "cancel_requested": False,
        "pinned_retry": False,
        "replaces": None,
        "cancel_at_deadline": False,
        "continue_on_failure": False,
        "caller": None,
        "paused": False,
        "due_time": start.replace(hour=12),
        "at": start.replace(hour=12),
        "enqueued_at": start,
        "updated_at": start,
        "partition": 0,
        "enqueue_sequence": 2,
        "sequence": 2,
        "version": 2,
    }
    assert await tables.tuples("SELECT * FROM job_tags ORDER BY position") == [
        (JOB, 0, "red", None),
        (JOB, 1, "tenant", "acme"),
    ]
    assert await tables.tuples("SELECT * FROM job_dependencies ORDER BY position") == [
        (JOB, "default/b", 0),
        (JOB, "default/a", 1),
    ]


async def test_a_running_job_has_its_progress(projection: Projection) -> None:
    story = Story()
    story.enqueue()
    story.claim()
    progress: dict[str, Json] = {"done": 2, "total": 3, "message": "nul \0"}
    story.do("heartbeat", worker_id="worker-1", leases=[{**LEASE, "progress": progress}])
    await projection.apply(batch_of(story.events))
    running = await projection.job(JOB)
    assert running is not None
    assert running.progress == Progress(done=2, total=3, message="nul \0")
    story.report(outcome="Success")
    await projection.apply(batch_of(story.events))
    ended = await projection.job(JOB)
    assert ended is not None
    assert ended.progress is None


async def test_an_unknown_job_is_none(projection: Projection) -> None:
    assert await projection.job(JOB) is None
    assert await projection.history(JOB) == []
    assert await projection.job(JobId("default/nul\0")) is None


async def test_an_event_of_an_unknown_job_adds_history_but_no_job(
    projection: Projection, tables: Tables
) -> None:
    story = Story()
    story.enqueue()
    _joined, leased = story.claim()
    leased.sequence = story.events[0].sequence
    await projection.apply(EventBatch(PARTITION, [LoggedEvent(0, leased)], 1))
    assert await projection.job(JOB) is None
    assert [step.type for step in await projection.history(JOB)] == ["leased"]
    assert (await tables.everything())["queue_depths"] == []


async def test_the_history_has_the_details_of_each_step(projection: Projection) -> None:
    story = Story()
    story.enqueue(retry={"max_attempts": 2, "delays": [5]})
    story.claim()
    story.report(outcome="Failure", error="no paper", failure_detail="Traceback")
    story.pass_time(5)
    story.claim()
    story.report(outcome="Failure", error="no ink")
    story.do("requeue", job_id=JOB, actor="ann")
    await projection.apply(batch_of(story.events))
    steps = await projection.history(JOB)
    assert [(step.ordinal, step.type, step.state, step.attempt) for step in steps] == [
        (0, "enqueued", JobState.SCHEDULED, 0),
        (1, "leased", JobState.LEASED, 1),
        (2, "retry_scheduled", JobState.SCHEDULED, 1),
        (3, "leased", JobState.LEASED, 2),
        (4, "dead_lettered", JobState.DEAD_LETTERED, 2),
        (5, "requeued", JobState.SCHEDULED, 0),
    ]
    _, leased, retried, _, dead, requeued = steps
    assert leased.lease_expiry == START + 600 * SECOND
    assert (retried.error, retried.failure_detail, retried.worker_id) == ("no paper", "Traceback", "worker-1")
    assert retried.due_time == dead.at == START + 5 * SECOND
    assert (dead.error, dead.terminal_cause) == ("no ink", "no ink")
    assert (requeued.actor, requeued.sequence) == ("ann", story.events[-1].sequence)


async def test_the_newest_64_transitions_are_kept(projection: Projection, tables: Tables) -> None:
    story = Story()
    story.enqueue()
    for _ in range(50):
        story.claim()
        story.report(outcome="Returned")

    async def ordinals() -> list[int]:
        return [step.ordinal for step in await projection.history(JOB)]

    await projection.apply(batch_of(story.events[:65]))  # one of them is `worker_joined`
    assert await ordinals() == [*range(64)]
    await projection.apply(batch_of(story.events))
    assert await ordinals() == [*range(37, 101)]
    await tables.clear()
    await projection.apply(batch_of(story.events))
    assert await ordinals() == [*range(37, 101)]


async def test_a_setting_decides_what_history_is_kept(projection: Projection) -> None:
    kept = {}
    for number, history in enumerate(History):
        story = Story(Partition(number))
        story.enqueue(f"{history}/job")
        story.claim(history.value)
        story.report(f"{history}/job", "Failure", error="boom", failure_detail="the stack", next_due=None)
        await Projection(projection.postgres, history=history).apply(batch_of(story.events))
        steps = await projection.history(JobId(f"{history}/job"))
        kept[history] = [(step.type, step.failure_detail) for step in steps]
    assert kept == {
        History.DETAIL: [("enqueued", None), ("leased", None), ("dead_lettered", "the stack")],
        History.TRANSITIONS: [("enqueued", None), ("leased", None), ("dead_lettered", None)],
        History.OFF: [],
    }


@pytest.mark.parametrize("size", [1, 100])
async def test_nothing_of_a_purged_job_is_left_when_its_id_is_reused(
    projection: Projection, tables: Tables, size: int
) -> None:
    story = Story()
    story.enqueue("default/parent")
    story.enqueue(tags=["first", "more"], parents=["default/parent"])
    story.claim()
    story.report("default/parent")
    story.claim()
    story.report(output=1)
    story.pass_time(2 * DAY)
    story.enqueue(tags=["second"])
    for first in range(0, len(story.events), size):
        await projection.apply(batch_of(story.events[first : first + size]))
    record = await projection.job(JOB)
    assert record is not None
    assert (*record.tags, record.output, record.attempt) == ("second", b"null", 0)
    assert [step.ordinal for step in await projection.history(JOB)] == [0]
    rows = await tables.everything()
    counts = {
        table: len(rows[table]) for table in ("jobs", "job_tags", "job_transitions", "job_dependencies")
    }
    assert counts == {"jobs": 1, "job_tags": 1, "job_transitions": 1, "job_dependencies": 0}


async def test_queues_have_settings_and_depths(projection: Projection) -> None:
    story = Story()
    story.enqueue()
    story.do("pause_queue", queue="billing", actor="ann")
    story.do("set_concurrency_limit", queue="billing", limit=MAX_CONCURRENCY_LIMIT)
    await projection.apply(batch_of(story.events))
    billing, default = await projection.queues()
    assert default.settings.queue == "default"
    assert (default.settings.paused, default.settings.concurrency_limit) == (False, None)
    assert {state for state, count in default.depths.items() if count} == {JobState.SCHEDULED}
    settings = billing.settings
    assert (settings.paused, settings.paused_by, settings.paused_at) == (True, "ann", START)
    assert (settings.concurrency_limit, settings.sequence) == (MAX_CONCURRENCY_LIMIT, 2)
    assert set(billing.depths.values()) == {0}

    story.do("resume_queue", queue="billing")
    story.do("set_concurrency_limit", queue="billing", limit=None)
    await projection.apply(batch_of(story.events))
    assert [load.settings.queue for load in await projection.queues()] == ["default"]
    settings = (await projection.read(queues.loads, None, "billing"))[0].settings
    assert (settings.paused, settings.paused_by, settings.paused_at) == (False, None, None)
    assert settings.concurrency_limit is None


async def test_the_audit_has_every_command_of_an_operator(projection: Projection, tables: Tables) -> None:
    story = Story()
    for name in ("waiting", "running", "gives-up", "dead", "parent", "named"):
        story.enqueue(f"default/{name}")
    story.enqueue("default/child", parents=["default/parent"])
    story.enqueue("default/later", parents=["default/dead"])
    story.do("cancel", job_id="default/waiting", actor="ann")
    story.do("cancel", job_id="default/parent")
    story.do("cancel", job_id="default/named", actor="parent-failure:Cancelled")
    story.claim(max_jobs=3)
    story.do("cancel", job_id="default/running", actor="bob")
    story.report("default/running", "Cancelled", cause="bob")
    story.report("default/gives-up", "Cancelled", cause="not needed")
    story.report("default/dead", "Failure", error="no", next_due=None)
    story.do("requeue", job_id="default/dead", actor="cleo")
    story.do("revive", job_id="default/later", actor="cleo")
    story.do("pause_queue", queue="default", actor="dan")
    story.do("resume_queue", queue="default")
    story.do("set_concurrency_limit", queue="default", limit=3, actor="eve")
    story.enqueue("default/signalled", signal={"key": "paid"})
    story.do("signal", queue="default", key="paid", actor="fay")
    story.enqueue("default/batch", batch=True)
    story.enqueue("ordered/stops", order_key="account")
    story.do("claim", worker_id="w", queue="ordered")
    story.report("ordered/stops", "Failure", error="no", next_due=None)
    job, queue, schedule = ("job_id", "default/signalled"), ("queue", "default"), ("schedule_id", "default/s")
    others = [
        ("pause_job", job, {}),
        ("resume_job", job, {}),
        ("reschedule", job, {}),
        ("purge", ("job_id", "default/waiting"), {}),
        ("close_batch", ("job_id", "default/batch"), {}),
        ("set_key_limit", queue, {"limit": 1}),
        ("set_rate_limit", queue, {"limit": 1}),
        ("put_schedule", schedule, {"cron": "0 3 * * *", "wire_name": "work"}),
        ("trigger_schedule", schedule, {}),
        ("pause_schedule", schedule, {}),
        ("resume_schedule", schedule, {}),
        ("set_key_rate_limit", queue, {"limit": 1}),
        ("set_fairness", queue, {"fair": True}),
        ("signal_job", job, {"name": "approval"}),
        ("skip", ("job_id", "ordered/stops"), {}),
        ("remove_schedule", schedule, {}),
    ]
    for action, (field, target), fields in others:
        story.do(action, actor="gus", **{field: target}, **fields)
    of_keys = {"pause_key": {}, "resume_key": {}, "set_key": {"limit": 1}}
    for action, fields in of_keys.items():
        story.do(action, actor="hal", queue="default", concurrency_key="acme", **fields)
    await projection.apply(batch_of(story.events))
    audit = await tables.tuples("SELECT actor, action, target FROM audit ORDER BY sequence")
    of_clients_and_workers = {
        "enqueue",
        "claim",
        "heartbeat",
        "report",
        "record_step",
        "poll_steps",
        "watch_job",
        "expire_worker",
        "declare_schedules",
        "declare_limits",
        "retire_application",
        "reset_limits",  # the audit has each limit that it changes
        "declare_handlers",
        "publish_roster",
        "describe_job_type",
        "describe_data_keys",
        "announce",
        "withdraw_claims",
    }
    assert {action for _, action, _ in audit} == COMMANDS_BY_TYPE.keys() - of_clients_and_workers
    assert audit == [
        ("ann", "cancel", "default/waiting"),
        (None, "cancel", "default/parent"),
        ("parent-failure:Cancelled", "cancel", "default/named"),
        ("bob", "cancel", "default/running"),
        ("cleo", "requeue", "default/dead"),
        ("cleo", "revive", "default/later"),
        ("dan", "pause_queue", "default"),
        (None, "resume_queue", "default"),
        ("eve", "set_concurrency_limit", "default"),
        ("fay", "signal", "default/signalled"),
        *(("gus", action, target) for action, (_, target), _ in others),
        *(("hal", action, "concurrency_key:default/acme") for action in of_keys),
    ]


async def test_a_job_that_leaves_its_line_by_itself_is_not_in_the_audit(
    projection: Projection, tables: Tables
) -> None:
    story = Story()
    story.enqueue(order_key="a", expires_in=60, retry={"delays": [100]})
    story.claim()
    assert story.report(outcome="Failure", error="no")[-1].TYPE == "job_skipped"
    await projection.apply(batch_of(story.events))
    assert not (await projection.job(JOB)).stops_order
    assert await tables.rows("SELECT * FROM audit") == []


async def test_steps_move_up_as_in_the_engine_however_requeues_and_drops_are_batched(
    projection: Projection, tables: Tables
) -> None:
    story, choose, numbers = Story(), random.Random(1), count()  # noqa: S311
    story.enqueue()
    for _ in range(25):
        for _ in range(choose.randint(1, 4)):
            story.claim()
            for number in islice(numbers, choose.randint(1, 6)):
                name = choose.choice([f"step-{number}", f"failed#{number}:step"])
                drops = [f"failed#{choose.randint(max(number - 9, 0), number)}:step" for _ in range(3)]
                options = choose.choice([{}, {"marks": ["undo"]}, {"drops": drops}])
                story.do("record_step", **LEASE, worker_id="worker-1", name=name, value=number, **options)
            story.report(outcome="Failure", error="no", next_due=None)
            journal = story.state.jobs[JOB].journal
            from_step = {"from_step": choose.choice(list(journal.steps)[-5:])}
            story.do("requeue", job_id=JOB, **choose.choice([{}, from_step, *[{"retry_failed": True}] * 2]))
        await projection.apply(batch_of(story.take()))
        assert await projection.read(job_steps, JOB) == journal.records()
        rows = await tables.rows("SELECT position FROM job_steps ORDER BY position")
        assert [row["position"] for row in rows] == list(range(len(journal.steps)))


async def test_diagnostics_tell_failure_records_from_signals_and_timeouts(projection: Projection) -> None:
    story, fence = Story(), {**LEASE, "worker_id": "worker-1"}
    story.enqueue()
    story.claim()
    child = {"job_id": "default/child", "wire_name": "work"}
    story.do("record_step", **fence, name="call#1:ship", kind="Call", value=child)
    story.do("cancel", job_id="default/child")
    story.do("signal_job", job_id=JOB, name="failed#1:ship")
    for name in ("approval", "failed#2:loser"):
        story.do("record_step", **fence, name=name, kind="Timeout")
    story.report(outcome="Failure", error="tidelog.CallFailed: ship", next_due=None)
    await projection.apply(batch_of(story.events))
    found = await projection.read(diagnose, JOB)
    timed_out = [each.name for each in found.operations if each.state == "timed out"]
    assert (timed_out, [each.name for each in found.calls.children]) == (["approval"], ["ship"])


async def test_cancel_requests_are_those_to_the_worker_of_this_job(projection: Projection) -> None:
    story = Story()
    for actor in ("of an earlier job", "ann"):
        story.pass_time(2 * DAY)
        story.enqueue()
        story.claim()
        story.do("cancel", job_id=JOB, actor=actor)
        story.do("cancel", job_id=JOB)
        if actor != "ann":
            story.report()
    story.report(outcome="Failure", error="boom")
    story.do("cancel", job_id=JOB, actor="bob")  # the job is not running
    await projection.apply(batch_of(story.events))
    assert [request.actor for request in await projection.cancel_requests(JOB)] == ["ann", None]


async def test_a_heartbeat_does_not_write_the_payload_to_the_wal(
    projection: Projection, tables: Tables
) -> None:
    payload = "x" * 1_500  # about the longest that is stored in the row itself
    story = Story()
    story.enqueue(payload=payload)
    story.claim()
    await projection.apply(batch_of(story.events))
    written = []
    for _ in range(5):  # after a checkpoint, the first change of a page writes all of it
        story.pass_time(1)
        story.do("heartbeat", worker_id="worker-1", leases=[LEASE], lease_seconds=600)
        [(before,)] = await tables.tuples("SELECT pg_current_wal_insert_lsn()::text")
        await projection.apply(batch_of(story.events))
        [(size,)] = await tables.tuples(
            "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), $1::text::pg_lsn)::bigint", before
        )
        written.append(size)
    assert min(written) < len(payload), written


async def test_hanging_handlers_are_found_by_index(tables: Tables) -> None:
    await tables.rows(
        "INSERT INTO stored_transitions"
        " (job_id, ordinal, at, type, state, attempt, error, partition, sequence)"
        " SELECT 'q/' || n, 0, now(), 'dead_lettered', 'DeadLettered', 1, 'ValueError: ' || n, 0, n"
        " FROM generate_series(1, 20000) AS n"
    )
    await tables.rows("ANALYZE stored_transitions")
    query = HANGING_QUERY.replace("$1", "now() - interval '1 hour'")
    plan = "\n".join(line for (line,) in await tables.tuples(f"EXPLAIN {query}"))
    assert "job_transitions_hanging" in plan
    assert "Seq Scan on stored_transitions" not in plan
