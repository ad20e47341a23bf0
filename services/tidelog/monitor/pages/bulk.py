"""Actions on many jobs: all that match filters, or those that are ticked in a list.

The browser sends a request for each 500 jobs, with the progress so far. So the monitor keeps no state, and
the action stops when the user closes the page. The form has a snapshot of the jobs that the confirmation page
counted, so no others are touched.

A response may get lost, and a reload repeats the first request. So the totals come from the audit, which has
the effect of every request.
"""

import asyncio
import re
from collections import Counter
from dataclasses import asdict, dataclass, fields, replace
from typing import TYPE_CHECKING, Final

from msgspec import structs
from starlette.responses import Response

from tidelog.client.building.ids import new_id
from tidelog.client.errors import InvalidCommand, JobChanged, ProjectionBehind
from tidelog.client.freshness import Writes
from tidelog.client.lists.bulk_actions import (
    ACTIONS,
    CANCEL,
    PURGE,
    RERUN,
    BulkAction,
    BulkResult,
    check_key_was_kept,
    narrow,
)
from tidelog.client.lists.bulk_snapshot import BulkSnapshot
from tidelog.client.lists.cancelling import ended_by_callers, in_waves
from tidelog.explain.bulk_warnings import bulk_warnings, count_if_known, spared_note
from tidelog.monitor.api.lists import refuse_repeated_filters
from tidelog.monitor.operations import prepare, prepare_rerun, scope_of
from tidelog.monitor.pages.actions import read_version
from tidelog.monitor.pages.job_list import (
    FILTERS,
    TABS,
    arguments_of,
    filters_in_words,
    read_tab,
    selected,
    tries_of,
)
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, Variables, action, page
from tidelog.monitor.security.access import Scope
from tidelog.monitor.security.gate import require
from tidelog.util.formatting import plural
from tidelog_events import identity
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import Instant
from tidelog_events.replies import Result
from tidelog_projections.read import audit, jobs
from tidelog_projections.read.job_traits import Trait
from tidelog_projections.read.jobs import JobCount, JobFilter, JobOrder, JobSummary, JobTab

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from tidelog.client.client import Client
    from tidelog_events.commands import Command
    from tidelog_events.jsontext import Json
    from tidelog_projections.projection import Projection

_MAX_JOBS: Final = 500
"""The most jobs for one request."""
_MAX_EXAMPLES: Final = 5
_NUMBER: Final = re.compile(r"[0-9]{1,17}")
_FORM_FIELDS: Final = ("queue", "wire_name", "tag")
"""The form above a list sends these filters even if the user has left them blank."""
_VERBS: Final = {"cancel": "Cancel", "requeue": "Requeue", "rerun": "Rerun", "purge": "Delete"}
_PAST: Final = {"cancel": "cancelled", "requeue": "requeued", "rerun": "rerun", "purge": "deleted"}


@dataclass(frozen=True, slots=True)
class BulkProgress:
    """The progress of an action. The browser sends it back as the fields of a form.

    Attributes:
        total: how many jobs there were at the beginning.
        snapshot: which jobs these were.
        done, changed, refused, newer, spared: how many there were so far, as in a `BulkResult`.
        recovered: how many more jobs the audit shows as done, by requests whose result was lost.
        asked_to_stop: how many of all done jobs a cancel has only asked to stop.
        copied_before: how many of the refused jobs of a rerun had their copy already.
        after: where to continue. Empty at the beginning.
        bulk_id: the ids of all commands begin with it.
        generation: the generation of the copies that a rerun creates.
    """

    total: int
    snapshot: str
    done: int = 0
    changed: int = 0
    refused: int = 0
    newer: int = 0
    spared: int = 0
    recovered: int = 0
    asked_to_stop: int = 0
    copied_before: int = 0
    after: str = ""
    bulk_id: str = ""
    generation: int = 1

    @classmethod
    def read(cls, form: Mapping[str, str]) -> BulkProgress:
        """The progress in a form. Raises `Problem`."""
        texts = {each.name: form.get(each.name, "") for each in fields(cls) if each.type is int}
        texts["generation"] = form.get("generation") or "1"
        has_ids = form.get("snapshot") and form.get("bulk_id")
        if not has_ids or not all(_NUMBER.fullmatch(text or "0") for text in texts.values()):
            raise Problem(422, "This form is damaged. Open the page again.")
        return cls(
            **{name: int(text or 0) for name, text in texts.items()},
            snapshot=form["snapshot"],
            after=form.get("after", ""),
            bulk_id=form["bulk_id"],
        )

    def plus(self, result: BulkResult) -> BulkProgress:
        """The progress after one more request."""
        return replace(
            self,
            done=self.done + result.done,
            changed=self.changed + result.changed,
            refused=self.refused + result.refused,
            newer=self.newer + result.newer,
            spared=self.spared + result.spared,
            copied_before=self.copied_before + result.done_before,
            after=result.after or "",
        )

    def from_start(self) -> BulkProgress:
        """The progress for a request that begins the list, and so meets all jobs again."""
        return BulkProgress(self.total, self.snapshot, bulk_id=self.bulk_id, generation=self.generation)

    @property
    def all_done(self) -> int:
        """How many jobs all requests have changed."""
        return self.done + self.recovered

    @property
    def changed_by_others(self) -> int:
        """`changed`, without the jobs that the action itself changed in a request whose result was lost."""
        return max(self.changed - self.recovered, 0)


def _filters(page: Page, bulk: BulkAction) -> JobFilter:
    """The jobs that the query selects. `at` is the time when the user saw them."""
    at = page.request.query_params.get("at", "")
    if not _NUMBER.fullmatch(at):
        raise Problem(422, "This address is incomplete. Choose the action above the list of jobs.")
    if page.request.query_params.get("arguments", "").strip():
        raise Problem(422, "This would ignore the search for arguments. Tick the jobs that it has found.")
    refuse_repeated_filters(page.request, "tab", "arguments")
    for name, value in page.request.query_params.multi_items():
        is_empty = not value and name in FILTERS and name not in _FORM_FIELDS
        if is_empty or (name == "tab" and value not in list(JobTab)):
            raise Problem(
                422, f"The filter `{name}` has no valid value. Correct it in the address, or remove it."
            )
    filters = selected(page.request.query_params, Instant(int(at)))
    if replace(filters, order=JobOrder.LATEST) == JobFilter():
        raise Problem(422, "Choose at least one filter. This would affect all jobs.")
    return narrow(filters, bulk, oldest_first=bulk.joins_lines)


async def _in_words(page: Page) -> dict[str, tuple[str, list[str]]]:
    """The filters, with the tab if it is one of them."""
    tab = read_tab(page.request.query_params)
    found = {} if tab is JobTab.ALL else {"tab": ("list", [TABS[tab].lower()])}
    return found | await filters_in_words(page)


async def _confirmation(page: Page, bulk: BulkAction) -> Variables:
    """What an action would do, and the form that starts it for exactly the jobs that were counted."""
    require(page.request, Scope.VIEW, has_queue_filter=True)
    filters = _filters(page, bulk)
    projection = await page.connections.tables(Writes.NONE)
    positions = {each: position.sequence for each, position in (await projection.positions()).items()}
    count, spared = await _count(projection, bulk, filters)
    is_exact = count.is_exact and spared.is_exact
    snapshot = BulkSnapshot.take(bulk.name, filters, positions, count=count.number if is_exact else None)
    examples = await _examples(projection, bulk, filters)
    return {
        "verb": _VERBS[bulk.name],
        "count": count,
        "spared": spared.number and spared_note(bulk.name, spared.number),
        "filters": await _in_words(page),
        "examples": examples,
        "arguments": arguments_of(page, examples),
        "tries": tries_of(page, examples),
        "warnings": bulk_warnings(projection, bulk.name, filters),
        "progress": BulkProgress(count.number, str(snapshot), bulk_id=new_id()),
        "is_confirmed": False,
    }


async def _count(projection: Projection, bulk: BulkAction, filters: JobFilter) -> tuple[JobCount, JobCount]:
    """How many of the matching jobs an action would touch, and how many it would spare."""
    count = await projection.read(jobs.count, filters)
    spared = JobCount(0) if bulk.spares is None else await count_if_known(projection, filters, bulk.spares)
    if count.is_exact:
        count = replace(count, number=max(count.number - spared.number, 0))
    return count, spared


async def _examples(projection: Projection, bulk: BulkAction, filters: JobFilter) -> list[JobSummary]:
    """The latest few jobs that match, without those that the action would spare."""
    latest = await projection.read(jobs.page, replace(filters, order=JobOrder.LATEST), limit=_MAX_EXAMPLES)
    if bulk.spares is None:
        return latest.jobs
    spared = await projection.having(bulk.spares, [job.job_id for job in latest.jobs])
    return [job for job in latest.jobs if job.job_id not in spared]


def _outcome(bulk: BulkAction, done: int, asked_to_stop: int, *, of: int | None = None) -> str:
    """`3 jobs requeued`, or with `of`, `3 of 9 jobs requeued`. Those asked to stop are named apart."""
    number = done - asked_to_stop
    subject = plural(number, "job") if of is None else f"{number:,} of {plural(of, 'job')}"
    asked = f", and {asked_to_stop:,} asked to stop" if asked_to_stop else ""
    return f"{subject} {_PAST[bulk.name]}{asked}"


async def _continue(page: Page, bulk: BulkAction) -> Response:
    """Apply an action to the next jobs, unless the user has stopped it, and show its progress."""
    filters = _filters(page, bulk)
    progress = BulkProgress.read(page.visit.form)
    may_be_repeated = not progress.after or "continue" in page.visit.form
    error = None
    # After a stop, the box is still ticked when the user presses Continue.
    is_running = "stop" not in page.visit.form or "continue" in page.visit.form
    if is_running:
        if not progress.after:
            progress = progress.from_start()
        try:
            client = await page.connections.client()
            result = await _act_on_next(client, bulk, filters, progress, page.visit.access.actor)
        except InvalidCommand:
            raise
        except TidelogError as failure:  # the user can continue
            if isinstance(failure, ProjectionBehind) and failure.result is not None:
                progress = progress.plus(failure.result)
            error = str(failure)
            is_running = False
        else:
            is_running = result.after is not None
            progress = progress.plus(result)
    is_counted = True
    if bulk.command is not None and (may_be_repeated or not is_running):  # counting each time would be slow
        audited = await _audited(page, bulk.command, progress)
        is_counted = audited is not None
        progress = audited or progress
    seen = progress.all_done + progress.changed_by_others + progress.refused
    total = progress.total if seen < progress.total else None
    variables = {
        "verb": _VERBS[bulk.name],
        "past": _PAST[bulk.name],
        "filters": await _in_words(page),
        "progress": progress,
        "fields": asdict(progress),
        "seen": seen,
        "outcome": _outcome(bulk, progress.all_done, progress.asked_to_stop, of=total),
        "spared": progress.spared and spared_note(bulk.name, progress.spared),
        "is_confirmed": True,
        "is_counted": is_counted,
        "is_running": is_running,
        "error": error,
    }
    return page.response("bulk.html", variables)


async def _audited(page: Page, command: type[Command], progress: BulkProgress) -> BulkProgress | None:
    """The progress with the totals of the audit. None if Postgres is behind, or does not answer."""
    connections = page.connections
    try:
        projection = await connections.tables(Writes.ALL_DECIDED)
        effect = await projection.read(audit.bulk_effect, progress.bulk_id, command.TYPE)
    except TidelogError:
        return None
    return replace(
        progress, recovered=max(effect.jobs - progress.done, 0), asked_to_stop=effect.asked_to_stop
    )


async def _act_on_next(
    client: Client, bulk: BulkAction, filters: JobFilter, progress: BulkProgress, actor: str
) -> BulkResult:
    options: dict[str, object] = {}
    if bulk is RERUN:
        options["generation"] = progress.generation
    if bulk.joins_lines:
        options["oldest_first"] = True
    result: BulkResult = await getattr(client.jobs(filters), bulk.name)(
        actor=actor,
        limit=_MAX_JOBS,
        after=progress.after or None,
        snapshot=progress.snapshot,
        bulk_id=progress.bulk_id,
        **options,
    )
    return result


def _declare(bulk: BulkAction) -> None:
    """Add the pages of an action: to confirm it, and to run it."""
    path = f"/bulk/{bulk.name}"
    scope = scope_of(bulk)

    @page(path, "bulk.html", scope=scope, has_queue_filter=True, interval=None)
    async def confirm(page: Page) -> Variables:
        return await _confirmation(page, bulk)

    @action(path, scope=scope, has_queue_filter=True)
    async def run(page: Page) -> Response:
        return await _continue(page, bulk)


for _bulk in ACTIONS.values():
    _declare(_bulk)


async def _send_in_order(page: Page, bulk: BulkAction, commands: dict[JobId, Command]) -> list[Result]:
    """Send the commands about ticked jobs, which the list shows with the latest first. Waits for the tables.

    A job is not cancelled if a changed one waits for it, because its end would start that one.
    """
    waves, projection = [list(commands)], await page.connections.tables(Writes.NONE)
    waiters: Mapping[JobId, Sequence[JobId]] = {}
    if bulk is CANCEL:
        waiters = await projection.waiters(commands, only_callers=False)
        waves = in_waves(commands, waiters)
    elif bulk.joins_lines:
        found = await projection.among(JobFilter(), commands)
        places = {job.job_id: job.enqueue_sequence for job in found}
        waves[0].sort(key=lambda job_id: places.get(job_id, 0))
    client = await page.connections.client()
    results: dict[JobId, Result] = {}
    newest: dict[Partition, identity.Sequence] = {}
    left: set[JobId] = set()
    for wave in waves:
        left.update(each for each in wave if not left.isdisjoint(waiters.get(each, ())))
        sent = [each for each in wave if each in commands and each not in left]
        received = await asyncio.gather(*(client.execute(commands[each]) for each in sent))
        for reply in received:
            check_key_was_kept(reply)
        results |= {each: reply.result for each, reply in zip(sent, received, strict=True)}
        newest |= {
            reply.partition: reply.sequence for reply in sorted(received, key=lambda reply: reply.sequence)
        }
        if awaited := [each for each in sent if results[each] is Result.CHANGED and each in waiters]:
            await page.connections.can_show(newest)
            results |= await ended_by_callers(projection, awaited)
        left.update(each for each in sent if results[each] is Result.CHANGED)
    await page.connections.can_show(newest)
    return list(results.values())


async def _keep_keys(page: Page, purges: dict[JobId, Command]) -> None:
    """Let the purges of ticked jobs keep the same keys as a purge by filter."""
    projection = await page.connections.tables(Writes.NONE)
    for job in await projection.among(JobFilter(), purges):
        if PURGE.keeps_key(job):
            purges[job.job_id] = structs.replace(purges[job.job_id], keep_key=True)


async def _await_callers(page: Page, job_ids: Collection[JobId]) -> None:
    """Wait until the tables show whether these jobs work for undos. Raises `ProjectionBehind`."""
    if await (await page.connections.tables(Writes.NONE)).having(Trait.LACKS_CALLER, job_ids):
        await page.connections.tables(Writes.ALL_DECIDED)


@action("/ticked/{kind}", scope=None)  # `prepare` checks the scope for each job
async def run_for_ticked(page: Page) -> Response:
    """Apply an action to the jobs that are ticked, unless they have changed since the user saw them."""
    kind = page.request.path_params["kind"]
    bulk = ACTIONS.get(kind)
    if bulk is None:
        raise Problem(404, "There is no such action.")
    commands: dict[JobId, Command] = {}
    uncopied = Counter[Result]()
    for ticked in page.visit.form.getlist("job"):
        seen, _, job_id = ticked.partition(" ")
        version = read_version(seen)
        if bulk.command is not None:
            guarded: dict[str, Json] = {"job_id": job_id, "if_version": version}
            commands[JobId(job_id)] = prepare(page.visit.access, bulk.command, guarded)
            continue
        try:
            commands[JobId(job_id)] = await prepare_rerun(
                page.connections, page.visit.access, job_id, if_version=version
            )
        except JobChanged:
            uncopied[Result.CHANGED] += 1
        except InvalidCommand:
            uncopied[Result.INVALID] += 1
    if bulk is PURGE:
        await _keep_keys(page, commands)
    if bulk is CANCEL:
        await _await_callers(page, commands)
    spared = bulk.spares and await (await page.connections.tables(Writes.NONE)).having(bulk.spares, commands)
    commands = {job_id: command for job_id, command in commands.items() if job_id not in (spared or ())}
    sent = await _send_in_order(page, bulk, commands)
    results = Counter(sent) + uncopied
    done = sum(results[result] for result in bulk.done)
    notice = f"{_outcome(bulk, done, results[Result.CANCELLATION_REQUESTED])}."
    if results[Result.CHANGED]:
        them = "it" if results[Result.CHANGED] == 1 else "them"
        notice += f" {results[Result.CHANGED]} had changed, so nothing happened to {them}."
    if unsent := len(commands) - len(sent):
        notice += f" The cancel left out {plural(unsent, 'job')} that a changed job waits for."
    if results[Result.DUPLICATE]:
        notice += f" {results[Result.DUPLICATE]} had a copy already."
    if refused := results.total() - done - results[Result.CHANGED] - results[Result.DUPLICATE]:
        notice += f" {refused} could not be {_PAST[kind]} in their state."
    if spared:
        notice += f" {spared_note(kind, len(spared))}"
    return page.back(notice)
