"""The forms that change the limits of a queue. Each stores what was typed, or refuses it with the cause."""

from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.responses import Response

from tidelog.admin.limit_texts import spelled
from tidelog.client.building.checking import check_queue
from tidelog.client.freshness import Writes
from tidelog.monitor.operations import execute
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import Page, action
from tidelog.monitor.security.access import Scope
from tidelog_events import commands
from tidelog_events.fields import InvalidValue, read_fields
from tidelog_events.limits import LimitName, Limits, LimitValue, Rate
from tidelog_events.spellings import rate_fields
from tidelog_events.wire import to_wire
from tidelog_projections.read import queues

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tidelog_events.jsontext import Json
    from tidelog_projections.projection import Projection

LABELS: Final = {
    LimitName.LIMIT: "Jobs at once",
    LimitName.KEY_LIMIT: "Jobs at once for each key",
    LimitName.RATE: "Rate",
    LimitName.KEY_RATE: "Rate for each key",
    LimitName.FAIR: "Fair turns",
}
_COMMANDS: Final[dict[LimitName, type[commands.Command]]] = {
    LimitName.LIMIT: commands.SetConcurrencyLimit,
    LimitName.KEY_LIMIT: commands.SetKeyLimit,
    LimitName.RATE: commands.SetRateLimit,
    LimitName.KEY_RATE: commands.SetKeyRateLimit,
    LimitName.FAIR: commands.SetFairness,
}
_RATES: Final = (LimitName.RATE, LimitName.KEY_RATE)
_MAX_QUOTED: Final = 50


class LimitField(NamedTuple):
    """One limit, as its form shows it. The form sends `seen` back, so that `store` notices a newer one."""

    name: LimitName
    seen: str


def limit_fields(limits: Limits) -> list[LimitField]:
    """The fields for the limits that are in effect."""
    return [LimitField(name, spelled(limits.value_of(name))) for name in LimitName]


@action("/queues/{queue}/limits/{name}", scope=Scope.QUEUES)
async def change_limit(page: Page) -> Response:
    """Store one limit of a queue."""
    path, form = page.request.path_params, page.visit.form
    if path["name"] not in LimitName:
        raise Problem(404, "There is no such limit.")
    queue, name = check_queue(path["queue"]), LimitName(path["name"])
    value = read_limit(name, form.get("value", ""), LABELS[name])

    async def stored(projection: Projection) -> str:
        found = await projection.read(queues.loads, None, queue)
        return spelled((found[0].settings.limits if found else Limits()).value_of(name))

    fields = {"queue": queue, **_command_fields(value)}
    return await store(page, LABELS[name], stored, spelled(value), _COMMANDS[name], fields)


async def store(
    page: Page,
    label: str,
    stored: Callable[[Projection], Awaitable[str]],
    new: str,
    cls: type[commands.Command],
    fields: dict[str, Json],
) -> Response:
    """Send the command that sets a value of the page's queue, unless it is set already.

    It is refused if somebody else has changed the `stored` value since the user saw it. While Postgres is
    behind, that value is unknown. The command is then sent, since limits are for incidents.
    """
    connections, queue = page.connections, check_queue(page.request.path_params["queue"])
    if not await connections.can_show(Writes.ALL_DECIDED, queue):
        notice = (
            f"{label}: set to {new}. Postgres is behind, so this may have replaced a colleague's newer "
            "value, and the page may still show an older one. There is no need to send it again."
        )
    else:
        current = await stored(await connections.tables(Writes.NONE))
        if current != page.visit.form.get("seen"):
            raise Problem(409, f"Nothing was stored. {label} had been changed to {current} meanwhile.")
        if current == new:
            return page.back(f"{label}: {current}, as before.")
        notice = f"{label}: changed from {current} to {new}."
    reply = await execute(connections, page.visit.access, cls, fields)
    return page.back(notice, (reply.partition, reply.sequence))


def read_limit(name: LimitName, text: str, label: str) -> LimitValue:
    """The value of a form's fields. Raises `Problem`."""
    try:
        return read_fields(Limits, {name: _parse(name, text.strip())}).value_of(name)
    except InvalidValue as error:
        cause = f"the {error.path.rpartition('.')[2].replace('_', ' ')} {error.message}"
    except ValueError:
        example = "100/min, 20/10s, 100/min burst 10 or none" if name in _RATES else "8 or none"
        cause = f"write for example {example}"
    raise Problem(422, f"Nothing was stored. {label} cannot be {text[:_MAX_QUOTED]!r}: {cause}.")


def _parse(name: LimitName, text: str) -> Json:
    """A field of `Limits`. Raises `ValueError`."""
    if name is LimitName.FAIR:
        return {"on": True, "off": False}.get(text, text)
    if text.lower() == "none":
        return None
    return rate_fields(text.replace(" --burst ", " burst ")) if name in _RATES else int(text)


def _command_fields(value: LimitValue) -> dict[str, Json]:
    match value:
        case bool():
            return {"fair": value}
        case Rate():
            return to_wire(value)
        case _:
            return {"limit": value}
