"""Leaves out what a user may not see: payloads and outputs without `sensitive`, and jobs of other queues."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from tidelog.explain.why import ask_why
from tidelog.monitor.security.access import Access, Scope
from tidelog.monitor.security.error_texts import visible_error, visible_errors, visible_progress
from tidelog_events.identity import JobId, queue_of
from tidelog_events.wire import WireObject, encode

if TYPE_CHECKING:
    from tidelog.explain.why import Timeline, TimePart, Why
    from tidelog.monitor.connections import Connections
    from tidelog_events.jsontext import Json


_SENSITIVE: Final = ("payload", "output", "failure_detail", "value", "cursor")


def may_view(access: Access, job_id: str) -> bool:
    """Whether a user may know of a job."""
    return access.allows(Scope.VIEW, queue_of(JobId(job_id)))


def visible(access: Access, document: WireObject, queue: str) -> WireObject:
    """A job, a schedule, an event, a transition or a step, without what the user may not see.

    Instead of a hidden value there is null, and `hidden` has its size in bytes of JSON.
    """
    shown = dict(document)
    for name in ("parents", "minted", "follow_ups"):
        if name in shown:
            shown[name] = [each for each in shown[name] if may_view(access, _id_of(each))]
    if shown.get("parent_id") is not None and not may_view(access, shown["parent_id"]):
        shown["parent_id"] = None
    if access.allows(Scope.SENSITIVE, queue):
        return shown
    shown |= _errors(access, shown, queue)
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
    answer = await ask_why(
        await connections.log(),
        connections.settings.topics,
        await connections.projection(),
        job_id,
        visible=lambda diagnostics: visible_errors(access, diagnostics, queue_of(job_id)),
    )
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

    found = await connections.timelines.get(await connections.log(), await connections.projection(), job_id)
    if found is None:
        return None
    return replace(found, before=tuple(map(shown, found.before)), after=tuple(map(shown, found.after)))


def _id_of(parent: Any) -> str:
    """Parents are ids, or objects with one."""
    return str(parent["job_id"] if isinstance(parent, dict) else parent)


def _size(value: Any) -> int:
    return len(encode(value))
