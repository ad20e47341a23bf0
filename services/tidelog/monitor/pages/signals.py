"""The form that sends a signal to a job. Only the first signal counts, so its payload is checked before."""

from inspect import formatannotation
from typing import TYPE_CHECKING, Any

from tidelog.admin.check.step_types import step_calls
from tidelog.client.building.checking import check_job_id
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import Scope
from tidelog.roles.worker.registry import UnroutableJob
from tidelog.values.typed.hints import UnfitValue
from tidelog_events.identity import queue_of
from tidelog_events.jsontext import NotJson, loads
from tidelog_events.steps import StepKind

if TYPE_CHECKING:
    from tidelog.monitor.rendering.page import Page
    from tidelog.values.typed.hints import ValueType


def _awaited_type(page: Page, wire_name: str, name: str) -> ValueType | None:
    """The type of a signal in the monitor's application. None unless the handler's source names just one."""
    application = page.connections.application
    if application is None:
        return None
    try:
        calls, _ = step_calls(application.registry.find(wire_name))
    except UnroutableJob:
        return None
    types = [call.returns for call in calls if call.kind is StepKind.SIGNAL and call.matches(name)]
    first = types[0] if types else None
    if first is None or first.hint is Any or any(each is None or each.hint != first.hint for each in types):
        return None
    return first


def signal_type(page: Page, wire_name: str, name: str) -> str | None:
    """The name of the type that a job waits for. None if it is not known."""
    awaited = _awaited_type(page, wire_name, name)
    return None if awaited is None else formatannotation(awaited.hint)


async def check_signal(page: Page) -> None:
    """Raise `Problem` unless the submitted payload is JSON, and fits the type if that is known."""
    form = page.visit.form
    job_id, payload = check_job_id(form.get("job_id", "")), form.get("payload", "").encode()
    if not payload or not page.allows(Scope.ENQUEUE, queue_of(job_id)):  # `execute` refuses the latter
        return
    job = await page.connections.find(job_id, lambda tables: tables.job(job_id))
    awaited = None if job is None else _awaited_type(page, job.wire_name, form.get("name", ""))
    expected = "" if awaited is None else f" The handler expects the type `{formatannotation(awaited.hint)}`."
    try:
        loads(payload)
        if awaited is not None:
            awaited.decode(payload)
    except NotJson:
        cause = "is not JSON, in which a string needs double quotes"
    except UnfitValue:  # its message may quote the payload
        cause = "does not fit its type"
    else:
        return
    raise Problem(422, f"Nothing was sent, because the payload {cause}.{expected}")
