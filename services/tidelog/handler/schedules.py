"""The schedules that an application declares. `schedule_sync.py` creates and removes them."""

import json
from collections.abc import Iterator, Mapping
from typing import Final

from tidelog.client.building.catalog import Catalog
from tidelog.client.building.schedule import Schedule, check_time_zone, declared_schedule, definition_of
from tidelog.client.errors import InvalidCommand, shown
from tidelog.handler.signature import DefinitionError, InvalidArguments
from tidelog.util.formatting import first_few
from tidelog_events.identity import ScheduleId
from tidelog_events.jsontext import Json

_MAX_APP_NAME_CHARS: Final = 100


def check_app_name(name: object) -> str:
    """Return the name of an application. Raises `DefinitionError` if it is not valid."""
    if not isinstance(name, str):
        raise DefinitionError(f"The App name {name!r} must be a string.")
    if not name or len(name) > _MAX_APP_NAME_CHARS or not name.isprintable():
        raise DefinitionError(
            f"The App name {shown(name)} must be 1 to {_MAX_APP_NAME_CHARS} printable characters."
        )
    return name


class ScheduleRegistry:
    """The declared schedules, in the order of their declaration.

    A schedule may name a job type that is declared after it, so each name is resolved when it is read.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._schedules: dict[ScheduleId, Schedule] = {}

    def __iter__(self) -> Iterator[Schedule]:
        """Raises `DefinitionError` if a schedule does not fit its job type, or needs a time zone."""
        return iter([self._resolved(schedule) for schedule in self._schedules.values()])

    def _resolved(self, schedule: Schedule) -> Schedule:
        try:
            check_time_zone(schedule)
            return declared_schedule(schedule, self._catalog)
        except (InvalidCommand, InvalidArguments) as error:
            reason = error.message if isinstance(error, InvalidCommand) else error
            raise DefinitionError(
                f"The schedule {schedule.schedule_id!r} cannot be declared: {reason}."
            ) from None

    def __len__(self) -> int:
        return len(self._schedules)

    def __contains__(self, schedule_id: object) -> bool:
        return schedule_id in self._schedules

    def add(self, schedule: Schedule) -> None:
        """Add a schedule. Raises `DefinitionError` if a different schedule has its id."""
        present = self._schedules.setdefault(schedule.schedule_id, schedule)
        if present is not schedule and (differences := _differences(present, schedule)):
            raise DefinitionError(
                f"The schedule {schedule.schedule_id!r} is declared twice: as {present.cron!r} for "
                f"{present.wire_name!r}, and again with {' and '.join(differences)}. Make the declarations "
                "equal, or rename one."
            )


def _differences(first: Schedule, second: Schedule) -> list[str]:
    """What the second schedule has instead of the first. Payloads may be secret, so none is quoted."""
    before, after = definition_of(first), definition_of(second)
    old, new = before.pop("payload"), after.pop("payload")
    differences = [
        f"{name} {after.get(name)!r} instead of {before.get(name)!r}"
        for name in before | after
        if before.get(name) != after.get(name)
    ]
    if isinstance(old, dict) and isinstance(new, dict):
        changed = sorted({key for key, _ in _entries(old) ^ _entries(new)})
        if changed:
            differences.append(f"a payload that differs in {first_few([shown(key) for key in changed])}")
    elif _canonical(old) != _canonical(new):
        differences.append("another payload")
    return differences


def _entries(payload: Mapping[str, Json]) -> set[tuple[str, str]]:
    return {(key, _canonical(value)) for key, value in payload.items()}


def _canonical(value: Json) -> str:
    """Equal for equal JSON. Python's own comparison would take `true` for 1."""
    return json.dumps(value, sort_keys=True)
