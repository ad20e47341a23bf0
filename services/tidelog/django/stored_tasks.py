"""Reads the job of a task, and its history, from the tables."""

from dataclasses import replace

from tidelog import outbox
from tidelog.client.building.checking import check_job_id
from tidelog.client.client import Client
from tidelog.client.freshness import Writes
from tidelog.client.invalid import InvalidCommand
from tidelog.client.methods.base import readable_job
from tidelog.client.sync import without_await
from tidelog.client.views import guarded_client
from tidelog.django.configuration import is_in_databases, is_testing
from tidelog.django.project import project_app
from tidelog.django.task_results import ResultId, abbreviate
from tidelog.values.guards import raise_error
from tidelog_events.record import JobRecord
from tidelog_projections.projection import Projection
from tidelog_projections.read import queues
from tidelog_projections.read.queries import TransitionRow


def read_task(wanted: ResultId | str) -> tuple[JobRecord | None, list[TransitionRow]]:
    """The job for a result id or a job id, and its history. The job is None if the tables lack it."""
    app = project_app()
    lacks_harness = is_testing() and not outbox.recorders
    if lacks_harness and not is_in_databases(app.settings):
        return None, []
    client = app.sync_client()
    try:
        return _job_and_history(client, wanted)
    except InvalidCommand:  # not an id
        return None, []
    finally:
        if lacks_harness:
            client.close()  # or the test database could not be dropped


@without_await
async def _job_and_history(
    client: Client, wanted: ResultId | str
) -> tuple[JobRecord | None, list[TransitionRow]]:
    # Views compute with a job's values, as handlers do, so an unreadable value must raise.
    guarded = guarded_client(client, raise_error)
    job = await (_arrived_job(guarded, wanted) if isinstance(wanted, ResultId) else guarded.get(wanted))
    if job is None or not job.attempt:
        return job, []
    history = await (await client.reads.showing(Writes.NONE)).history(job.job_id)
    decrypted = [await client.codec.decode(row, job) for row in history]
    return job, [replace(row, failure_detail=None) if errors else row for row, errors in decrypted]


async def _arrived_job(client: Client, wanted: ResultId) -> JobRecord | None:
    """`get` would wait out an outage before it calls a job missing, but such a task is still ready."""
    if wanted.has_unknown_queue:
        await _learn_abbreviations(client)
    job_id = check_job_id(wanted.job_id)
    job = await (await client.reads.showing(Writes.OWN_DECIDED, job_id)).job(job_id)
    return job and await readable_job(client, job)


async def _learn_abbreviations(client: Client) -> None:
    model = await client.reads.showing(Writes.NONE, timeout=0)
    if isinstance(model, Projection):
        for queue in await model.read(queues.listed):
            abbreviate(queue)
