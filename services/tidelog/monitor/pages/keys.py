"""The concurrency keys on the page of a queue, and the forms that change the controls of one."""

from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.responses import Response

from tidelog.admin.limit_texts import own_limits, spelled
from tidelog.client.building.checking import check_queue
from tidelog.client.freshness import Writes
from tidelog.monitor.key_commands import execute_for_key
from tidelog.monitor.pages.key_usage import UsageRow, usage_rows
from tidelog.monitor.pages.queue_limits import read_limit, store
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, action
from tidelog.monitor.security.access import Scope
from tidelog.util.formatting import seconds
from tidelog_events.commands import PauseKey, ResumeKey, SetKey
from tidelog_events.identity import ALL_QUEUES, partition_of
from tidelog_events.limits import LimitName, Rate
from tidelog_events.replies import ResumeKeyReply
from tidelog_events.spellings import parse_duration
from tidelog_events.states import JobState
from tidelog_events.wire import to_wire
from tidelog_projections.read import keys
from tidelog_projections.read.keys import SAMPLE, KeyJobs, KeyLoad

if TYPE_CHECKING:
    from tidelog_events.instants import Instant
    from tidelog_events.jsontext import Json
    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.projection import Projection
    from tidelog_projections.read.queues import QueueLoad

_MAX_KEYS: Final = 20
_LABELS: Final = {"limit": "Jobs at once", "rate": "Rate", "weight": "Weight"}
_UNFINISHED: Final = (JobState.SCHEDULED, JobState.AWAITING_PARENT, JobState.LEASED)


class KeyField(NamedTuple):
    """The form of one control. It sends `seen` back, so that `store` can notice a newer value."""

    name: str
    label: str
    seen: str


class ShownKeys(NamedTuple):
    """What the page shows of a queue's keys.

    Attributes:
        rows: each key with the texts of its own limits.
        is_sample: whether the queue has too many jobs to count them all.
        chosen: the key in the page's address. Then it is the only row, and has `fields` and `usage`.
    """

    rows: list[tuple[KeyJobs, list[str]]]
    total: int
    is_sample: bool
    chosen: str | None
    fields: list[KeyField]
    usage: list[UsageRow]


async def key_table(page: Page, load: QueueLoad, now: Instant) -> ShownKeys:
    """The busiest keys of a queue, or the one in the query parameter `key`."""
    chosen = page.request.query_params.get("key") or None
    is_sample = chosen is None and any(load.depths[state] > 2 * SAMPLE for state in _UNFINISHED)
    projection = await page.connections.tables(Writes.NONE)
    found, total = await projection.read(
        keys.busiest_keys, load.settings.queue, now, limit=_MAX_KEYS, key=chosen, is_sample=is_sample
    )
    if chosen is not None and not found:
        found = [KeyJobs(KeyLoad(chosen, 0), 0, 0, None)]
    fields = [
        KeyField(name, label, _seen(found[0].load.own, name)) for name, label in _LABELS.items() if chosen
    ]
    usage = [] if chosen is None else await usage_rows(projection, load.settings.queue, chosen, now)
    rows = [(each, own_limits(each.load.own)) for each in found]
    return ShownKeys(rows, total, is_sample, chosen, fields, usage)


def _seen(own: KeyControls | None, name: str) -> str:
    return spelled(getattr(own, name, 1 if name == "weight" else None))


@action("/queues/{queue}/keys/{name}", scope=Scope.QUEUES)
async def change_key(page: Page) -> Response:
    """Pause or resume a key, or store one of its values."""
    path, form = page.request.path_params, page.visit.form
    queue, name, key = check_queue(path["queue"]), path["name"], form.get("key", "")
    if name in ("pause", "resume"):
        return await _pause_or_resume(page, ALL_QUEUES if form.get("everywhere") else queue, key, name)
    if name not in _LABELS:
        raise Problem(404, "A key has no such control.")
    label = f"{_LABELS[name]} of {key}"
    value = read_limit(LimitName.RATE if name == "rate" else LimitName.LIMIT, form.get("value", ""), label)

    async def stored(projection: Projection) -> str:
        found = await projection.read(keys.controls_of, [(queue, key)])
        return _seen(KeyLoad(key, 0, found[queue, key]).own, name)

    fields: dict[str, Json] = {
        "queue": queue,
        "concurrency_key": key,
        name: to_wire(value) if isinstance(value, Rate) else value,
    }
    return await store(
        page, label, stored, spelled(value or 1 if name == "weight" else value), SetKey, fields
    )


async def _pause_or_resume(page: Page, queue: str, key: str, verb: str) -> Response:
    fields: dict[str, Json] = {"queue": queue, "concurrency_key": key}
    notice = f"{key} is {verb}d in {'all queues' if queue == ALL_QUEUES else queue}"
    if text := page.visit.form.get("duration", "").strip():
        try:
            fields["duration_seconds"] = duration = parse_duration(text)
        except ValueError as error:
            raise Problem(422, f"Nothing was paused: {error}.") from None
        notice += f" for at least {seconds(duration)}"
    cls = PauseKey if verb == "pause" else ResumeKey
    replies = await execute_for_key(page.connections, page.visit.access, cls, fields)
    if still := [name for each in replies if isinstance(each, ResumeKeyReply) for name in each.still_paused]:
        where = "all queues" if ALL_QUEUES in still else ", ".join(still)
        notice += f". Another pause still holds its jobs in {where}"
    shown = replies[partition_of(page.request.path_params["queue"], len(replies))]  # that of the page
    return page.back(f"{notice}.", (shown.partition, shown.sequence))
