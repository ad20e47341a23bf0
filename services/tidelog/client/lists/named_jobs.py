"""Cancels or reruns many jobs that are named by their ids, for the command line.

Each job is treated as if it were named alone, so none is spared. Only their order is that of a list.
"""

from collections.abc import AsyncIterator
from dataclasses import replace

from tidelog.client.building.checking import check_command
from tidelog.client.building.ids import new_id
from tidelog.client.freshness import Writes
from tidelog.client.lists.bulk_actions import CANCEL, RERUN, BulkResult, add_results
from tidelog.client.lists.cancelling import STATE_ORDER, in_waves
from tidelog.client.lists.list_access import ListAccess
from tidelog.client.reading import ReadModel
from tidelog.client.rerun import rerun_all
from tidelog_events.commands import Cancel
from tidelog_events.identity import JobId
from tidelog_events.states import JobState
from tidelog_postgres.paging import MAX_PAGE
from tidelog_projections.read.jobs import JobFilter, JobSummary


async def cancel_named(access: ListAccess, job_ids: list[JobId], actor: str) -> AsyncIterator[BulkResult]:
    """Cancel jobs, each before those that it waits for. Yields the result so far."""
    total, model = BulkResult(bulk_id=new_id()), await access.showing(Writes.ALL_ACCEPTED)
    jobs = await _read(model, job_ids)
    live = {job.job_id: job for state in STATE_ORDER for job in jobs if job.state is state}
    named, waiters = {*job_ids}, await model.waiters(live, only_callers=False)
    refused: list[JobId] = []
    for wave in in_waves([*live, *job_ids], waiters, live):
        if not (ids := [job_id for job_id in wave if job_id in named]):
            continue
        commands = [
            check_command(Cancel, command_id=f"{total.bulk_id}-{new_id()}", actor=actor, job_id=job_id)
            for job_id in ids
        ]
        replies = await access.dispatcher.execute_all(Cancel.TYPE, commands, access.timeout)
        total = add_results(total, CANCEL, ids, [reply.result for reply in replies])
        refused += (
            job_id for job_id, reply in zip(ids, replies, strict=True) if reply.result not in CANCEL.done
        )
        yield total
    if refused and await access.shows_own_commands():
        states = [job.state for job in await _read(model, refused)]
        total = replace(total, done_before=states.count(JobState.CANCELLED))
        yield total
    access.raise_if_behind(CANCEL, total)


async def rerun_named(
    access: ListAccess, job_ids: list[JobId], actor: str, generation: int | None, *, dry_run: bool
) -> AsyncIterator[BulkResult]:
    """Copy jobs in the order of their enqueues. Yields the result so far."""
    total, model = BulkResult(bulk_id=new_id()), await access.showing(Writes.ALL_ACCEPTED)
    places = {job.job_id: job.enqueue_sequence for job in await _read(model, job_ids)}
    for ids in _pages(sorted(job_ids, key=lambda job_id: places.get(job_id, 0))):
        results = await rerun_all(
            access.dispatcher,
            model,
            ids,
            actor=actor,
            generation=generation,
            bulk_id=f"{total.bulk_id}-",
            is_reversed=False,
            dry_run=dry_run,
            timeout=access.timeout,
        )
        total = add_results(total, RERUN, ids, results)
        total = replace(total, done=0) if dry_run else total
        yield total
    access.raise_if_behind(RERUN, total)


async def _read(model: ReadModel, job_ids: list[JobId]) -> list[JobSummary]:
    return [job for ids in _pages(job_ids) for job in await model.among(JobFilter(), ids)]


def _pages(job_ids: list[JobId]) -> list[list[JobId]]:
    return [job_ids[start : start + MAX_PAGE] for start in range(0, len(job_ids), MAX_PAGE)]
