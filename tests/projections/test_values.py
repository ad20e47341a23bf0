"""Extreme values are stored and read unchanged, and a value that Postgres cannot store is an error."""

import pytest
from tests.projections.story import JOB, Story, batch_of
from tests.projections.tables import Tables

from tidelog_events.identity import JobId
from tidelog_events.instants import parse_instant
from tidelog_projections.errors import Unstorable
from tidelog_projections.projection import Projection
from tidelog_projections.read.jobs import JobFilter, page

TEXTS = {
    "nul": b'"\\u0000"',
    "huge-number": b'{"n":123456789012345678901234567890123456789012345678901234567890}',
    "floats": b"[1.10,1e5,-0.0,0]",
    "unicode": b'"\xf0\x9f\x90\x98 \xe2\x80\xae \\" \\\\ \\n"',
    "empty-names": b'{"":{"":""}}',
    "null": b"null",
    "long": b'"' + b"x" * 60_000 + b'"',
    "deep": b"[" * 512 + b"]" * 512,
}


async def test_payload_and_output_are_stored_unchanged(projection: Projection) -> None:
    story = Story()
    for name, text in TEXTS.items():
        # Set in the events, because the engine would write some of them in another form.
        for event in (*story.enqueue(f"default/{name}"), *story.claim(), *story.report(f"default/{name}")):
            for field in ("payload", "output"):
                if hasattr(event, field):
                    setattr(event, field, text)
    await projection.apply(batch_of(story.events))
    for name, text in TEXTS.items():
        record = await projection.job(JobId(f"default/{name}"))
        assert record is not None
        assert (record.payload, record.output) == (text, text), name


async def test_nul_is_replaced_in_every_text_column(projection: Projection, tables: Tables) -> None:
    story = Story()
    story.enqueue(
        wire_name="na\0me",
        tags=["la\0bel", {"ke\0y": "va\0lue"}],
        trace_context="tra\0ce",
        workflow_id="wo\0rk",
    )
    story.claim()
    story.report(outcome="Failure", error="er\0ror", failure_detail="de\0tail", next_due=None)
    story.do("requeue", job_id=JOB, actor="an\0n")
    story.do("pause_queue", queue="default", actor="an\0n")
    await projection.apply(batch_of(story.events))
    record = await projection.job(JOB)
    assert record is not None
    assert (record.wire_name, record.trace_context, record.workflow_id) == ("na␀me", "tra␀ce", "wo␀rk")
    assert record.tags == ("la␀bel", ("ke␀y", "va␀lue"))
    dead = (await projection.history(JOB))[2]
    assert (dead.error, dead.failure_detail, dead.terminal_cause) == ("er␀ror", "de␀tail", "er␀ror")
    assert await tables.tuples("SELECT DISTINCT actor FROM audit") == [("an␀n",)]
    assert (await projection.queues())[0].settings.paused_by == "an␀n"
    # Filters find the job by the original text.
    filters = JobFilter(wire_name="na\0me", any_tag=((("ke\0y", "va\0lue"),),))
    assert len((await projection.read(page, filters)).jobs) == 1


async def test_the_longest_texts_and_the_first_and_last_instants(projection: Projection) -> None:
    story = Story()
    first, last = "0001-01-01T00:00:00Z", "9999-12-31T23:59:59.999999Z"
    story.enqueue("default/last", due_time=last)
    long_id = "q" * 100 + "/" + "k" * 100
    story.enqueue(long_id, due_time=first, wire_name="𝄞" * 128, tags=[{"𝄞" * 200: "𝄢" * 200}])
    story.claim("q" * 100)
    [dead] = story.report(long_id, "Failure", error="x", failure_detail="y", next_due=None)
    long = "й" * 60_000
    for name in ("error", "failure_detail", "terminal_cause"):
        setattr(dead, name, long)
    await projection.apply(batch_of(story.events))
    filters = JobFilter(wire_name="𝄞" * 128, any_tag=((("𝄞" * 200, "𝄢" * 200),),))
    [job] = (await projection.read(page, filters)).jobs
    record = await projection.job(job.job_id)
    assert record is not None
    assert (record.due_time, record.terminal_cause) == (parse_instant(first), long)
    step = (await projection.history(JobId(long_id)))[-1]
    assert (step.error, step.failure_detail, step.terminal_cause) == (long, long, long)
    assert (await projection.read(page, JobFilter())).jobs[0].due_time == parse_instant(last)


async def test_a_batch_with_a_value_that_fits_no_column_is_not_written(
    projection: Projection, tables: Tables
) -> None:
    for name, value in (
        ("attempt", 2**40),
        ("attempt", "one"),
        ("attempt", None),
        ("wire_name", 7),
        ("payload", b"{"),
    ):
        story = Story()
        story.enqueue("default/good")
        [bad] = story.enqueue()
        setattr(bad, name, value)
        with pytest.raises(Unstorable, match="partition 0"):
            await projection.apply(batch_of(story.events))
    assert await tables.rows("SELECT * FROM jobs") == []
    assert await projection.positions() == {}
