"""Leaves out what a user may not see: payloads and outputs without `sensitive`, and jobs of other queues."""

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from tidelog.client.freshness import Writes
from tidelog.client.reading import tables_to_explain
from tidelog.explain.why import ask_why
from tidelog.monitor.security.access import Access, Scope
from tidelog.monitor.security.error_texts import visible_error, visible_errors, visible_progress
from tidelog_events.causes import is_call_failure, split_lost_call
from tidelog_events.identity import JobId, queue_of
from tidelog_events.steps import StepKind
from tidelog_events.wire import WireObject, encode
from tidelog_projections.read.calls import CallTree

if TYPE_CHECKING:
    from tidelog.explain.why import Timeline, TimePart, Why
    from tidelog.monitor.connections import Connections
    from tidelog_events.jsontext import Json
    from tidelog_projections.read.diagnostics import JobDiagnostics


_SENSITIVE: Final = ("payload", "output", "failure_detail", "value", "cursor")


def may_view(access: Access, job_id: str) -> bool:
    """Whether a user may know of a job."""
    return access.allows(Scope.VIEW, queue_of(JobId(job_id)))


def may_read(access: Access, queue: str, child_id: str | None = None, *, quotes_jobs: bool = False) -> bool:
    """Whether a user may see a value of a job. The failure of a call quotes jobs that may be in any queue."""
    if child_id and not (may_view(access, child_id) and may_read(access, queue_of(JobId(child_id)))):
        return False
    return access.allows(Scope.SENSITIVE, None if quotes_jobs else queue)


def quotes_child(access: Access, error: str | None, traceback: str | None) -> bool:
    """Whether a failure has a `CallFailed` in its chain, or a lost call whose child the user may not view."""
    lines = (line.lstrip(" |") for line in (traceback or "").split("\n"))  # exception groups are indented
    return is_call_failure(error) or any(
        is_call_failure(line) or ((lost := split_lost_call(line)) and not access.allows(Scope.VIEW, lost[1]))
        for line in lines
    )


def visible(access: Access, document: WireObject, queue: str) -> WireObject:
    """A job, a schedule, an event, a transition or a step, without what the user may not see.

    Instead of a hidden value there is null, and `hidden` has its size in bytes of JSON.
    """
    shown = dict(document)
    shown.pop("notes", None)  # they may quote errors, and only the tables need them
    for name in ("parents", "minted", "follow_ups"):
        if name in shown:
            shown[name] = [each for each in shown[name] if may_view(access, _id_of(each))]
    if shown.get("parent_id") is not None and not may_view(access, shown["parent_id"]):
        shown["parent_id"] = None
    child_id = _id_of(shown["child"]) if "child" in shown else None
    if child_id is not None and not may_view(access, child_id):
        del shown["child"]
    if (caller := shown.get("caller")) and not may_view(access, _id_of(caller)):
        shown["caller"] = None
    elif caller and "order_keys" in caller:
        keys = [each for each in caller["order_keys"] if access.allows(Scope.VIEW, each[0])]
        shown["caller"] = {**caller, "order_keys": keys}
    shown |= _errors(access, shown, queue)
    quotes_jobs = shown.get("kind") == StepKind.CALL_FAILED or quotes_child(
        access, shown.get("error"), shown.get("failure_detail")
    )
    if may_read(access, queue, child_id, quotes_jobs=quotes_jobs):
        return shown
    hidden = {}
    signal = shown.get("signal")
    if isinstance(signal, dict) and signal.get("payload") is not None:
        hidden["signal"] = _size(signal["payload"])
        shown["signal"] = {**signal, "payload": None}
    for name in _SENSITIVE:
        if shown.get(name) is not None:
            hidden[name] = _size(shown[name])
            shown[name] = None
    return {**shown, "hidden": hidden} if hidden else shown


def _errors(access: Access, document: WireObject, queue: str) -> WireObject:
    """The errors and the progress of a job, an event or a transition, as the user may see them."""
    if "job_id" not in document:  # the errors of schedules and queues are written by Tidelog
        return {}
    shown: WireObject = {
        name: visible_error(access, text, queue, state=document.get("state"))
        for name in ("error", "terminal_cause", "reason")
        if isinstance(text := document.get(name), str)
    }
    if isinstance(last := document.get("last_error"), dict):
        shown["last_error"] = {**last, "error": visible_error(access, last["error"], queue)}
    if isinstance(progress := document.get("progress"), dict) and "message" in progress:
        shown["progress"] = {**progress, "message": visible_progress(access, progress["message"], queue)}
    return shown


async def ask_why_as(access: Access, connections: Connections, job_id: JobId) -> dict[str, Json]:
    """Why a job is not running, as the user may see it. Raises what `ask_why` raises."""

    def shown(found: JobDiagnostics) -> JobDiagnostics:
        children, caller, *jobs = found.calls
        calls = CallTree(
            tuple(each for each in children if may_view(access, each.job_id)),
            caller if caller and may_view(access, caller.job_id) else None,
            *(each if each and may_view(access, each) else None for each in jobs),
        )
        return visible_errors(access, replace(found, calls=calls), queue_of(job_id))

    log = await connections.log()
    projection, behind = await tables_to_explain(connections.reads, job_id)
    answer = await ask_why(log, connections.settings.topics, projection, job_id, behind=behind, visible=shown)
    return visible_why(access, answer)


def visible_why(access: Access, answer: Why) -> dict[str, Json]:
    """Why a job is not running, without the names of parents that the user may not see."""
    document = answer.to_json()
    reasons: list[Json] = []
    for reason in answer.reasons:
        parents = reason.details.get("parents")
        shown: dict[str, Json] = {"code": reason.code.value, "sentence": reason.sentence}
        details = dict(reason.details)
        if isinstance(parents, list) and not all(may_view(access, _id_of(parent)) for parent in parents):
            details["parents"] = [parent for parent in parents if may_view(access, _id_of(parent))]
            shown["sentence"] = "It waits for jobs of queues that you may not see."
        reasons.append({**shown, "details": details})
    return {**document, "reasons": reasons}


async def ask_timeline_as(access: Access, connections: Connections, job_id: JobId) -> Timeline | None:
    """Why a job was late, without parents that the user may not see. Raises as `Timelines.get`."""

    def shown(part: TimePart) -> TimePart:
        jobs = tuple(each for each in part.jobs if may_view(access, each))
        return replace(part, jobs=jobs, job_count=part.job_count - len(part.jobs) + len(jobs))

    log = await connections.log()
    await connections.can_show(Writes.ALL_DECIDED, job_id)
    found = await connections.find(job_id, lambda tables: connections.timelines.get(log, tables, job_id))
    if found is None:
        return None
    return replace(found, before=tuple(map(shown, found.before)), after=tuple(map(shown, found.after)))


def _id_of(parent: Any) -> str:
    """Parents are ids, or objects with one."""
    return str(parent["job_id"] if isinstance(parent, dict) else parent)


def _size(value: Any) -> int:
    return len(encode(value))
