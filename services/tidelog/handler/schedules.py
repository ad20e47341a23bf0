"""The schedules that an application declares. Each worker creates and updates them when it starts.

Putting a schedule again with the same definition changes nothing, so any number of workers can do it.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Final

from tidelog.client.building.schedule import Schedule, definition_of
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT, CommandRefused, ScheduleNotFound, shown
from tidelog.handler.signature import DefinitionError
from tidelog.util.clock import Backoff, unless_stopped
from tidelog.util.formatting import first_few
from tidelog_events.errors import TidelogError
from tidelog_events.identity import ScheduleId
from tidelog_events.jsontext import Json

_logger: Final = logging.getLogger("tidelog.scheduling.declared")

_LAST_DELAY: Final = 60.0
_MAX_APP_NAME_CHARS: Final = 100

ClientOpener = Callable[[], AbstractAsyncContextManager[Client]]
"""Opens a client, which needs Postgres if schedules are pruned."""


def actor_of(name: str | None) -> str:
    """The `actor` of an application's schedules. Pruning uses it to find them."""
    return "app" if name is None else f"app {name}"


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
    """The declared schedules, in the order of their declaration."""

    def __init__(self) -> None:
        self._schedules: dict[ScheduleId, Schedule] = {}

    def __iter__(self) -> Iterator[Schedule]:
        return iter(self._schedules.values())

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
        f"{name} {after[name]!r} instead of {value!r}"
        for name, value in before.items()
        if value != after[name]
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


class ScheduleSync:
    """Creates and updates the declared schedules, and can remove those that are no longer declared.

    Args:
        schedules: the declared schedules.
        open_client: called for each attempt.
        name: the name of the application. Needed to prune.
        prune: remove schedules that are no longer declared.
        timeout: seconds to wait for each reply.
        first_delay: seconds before the first retry. Delays double up to a minute.
    """

    def __init__(
        self,
        schedules: Iterable[Schedule],
        open_client: ClientOpener,
        *,
        name: str | None = None,
        prune: bool = False,
        timeout: float = DEFAULT_TIMEOUT,
        first_delay: float = 1.0,
    ) -> None:
        self._declared = {schedule.schedule_id: schedule for schedule in schedules}
        self._missing = dict(self._declared)
        self._open_client = open_client
        self._actor = actor_of(name)
        self._prunes = prune and name is not None
        self._timeout = timeout
        self._backoff = Backoff(first_delay, _LAST_DELAY)

    async def run(self, stop: asyncio.Event) -> None:
        """Retry until all schedules are in place or `stop` is set.

        A schedule that an engine rejects is logged as an error, and not retried.
        """
        await unless_stopped(stop, self._retry(stop))

    async def _retry(self, stop: asyncio.Event) -> None:
        while True:
            try:
                async with self._open_client() as client:
                    await self._put(client)
                    if self._prunes:
                        await self._prune(client)
            except TidelogError as error:
                _logger.log(
                    self._backoff.log_level,
                    "Could not create or update all declared schedules. Retrying in %g s: %s",
                    self._backoff.seconds,
                    error,
                )
            else:
                return
            await self._backoff.pause(stop)

    async def _put(self, client: Client) -> None:
        """Put the missing schedules. Raises the first error, after trying all of them."""
        results = await asyncio.gather(
            *(self._put_one(client, schedule) for schedule in self._missing.values()), return_exceptions=True
        )
        failures = [result for result in results if isinstance(result, BaseException)]
        if failures:
            raise failures[0]
        _logger.info("Declared schedules in place: %d", len(self._declared))

    async def _put_one(self, client: Client, schedule: Schedule) -> None:
        try:
            await client.put_schedule(schedule, actor=self._actor, timeout=self._timeout)
        except CommandRefused as error:
            # It was valid here, so the engine has another release or other time zone data.
            _logger.error("An engine rejected the schedule %s: %s", schedule.schedule_id, error)  # noqa: TRY400
        self._missing.pop(schedule.schedule_id, None)

    async def _prune(self, client: Client) -> None:
        for found in await client.schedules(timeout=self._timeout):
            if found.put_by != self._actor or found.schedule_id in self._declared:
                continue
            try:
                await client.remove_schedule(found.schedule_id, actor=self._actor, timeout=self._timeout)
            except ScheduleNotFound:
                continue  # another worker removed it
            _logger.info("Removed the schedule %s, which is no longer declared.", found.schedule_id)
