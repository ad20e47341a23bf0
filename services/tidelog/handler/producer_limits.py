"""Refuses the limits of an application that only enqueues, because only workers put limits into effect.

A process without handlers proves nothing: its workers may import them later, from another module. Nor does a
limit that is not in effect yet, since the workers may be deployed next. But if another application handles
all the job types that this one has on the queue, this one's declaration never reaches an engine.
"""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog.handler.signature import DefinitionError
from tidelog_events.errors import TidelogError
from tidelog_events.identity import QueueName, actor_of
from tidelog_events.limits import UNLIMITED, Limits

if TYPE_CHECKING:
    from tidelog.client.building.catalog import Catalog

_READ_SECONDS: Final = 2.0
"""How long a client's start waits for the tables. A producer need not be able to reach them."""


@dataclass(frozen=True, slots=True)
class UnhandledQueue:
    """A queue with limits, on which an application knows job types, and has imported no handler."""

    name: QueueName
    limits: Limits
    wire_names: frozenset[str]

    def check(self, handled_elsewhere: Collection[str], *applied: Limits) -> None:
        """Raise `DefinitionError` if others handle all its job types, and one of its limits is not set."""
        if not self.wire_names.issubset(handled_elsewhere):
            return
        for field in Limits.__struct_fields__:
            if getattr(self.limits, field) and not any(getattr(each, field) for each in applied):
                raise DefinitionError(
                    f"The {field.removesuffix('_seconds')} of the queue {self.name!r} would not apply,"
                    " because another application handles all job types that this one has there, such as"
                    f' {min(self.wire_names)!r}. Move `app.queue("{self.name}", ...)` to that application.'
                )


def unhandled_queues(
    limits: Mapping[QueueName, Limits], catalog: Catalog, handled: Collection[QueueName]
) -> list[UnhandledQueue]:
    """The queues whose limits may have no effect. Most applications have none."""
    found = []
    for queue, declared in limits.items():
        if queue not in handled and declared != UNLIMITED:
            types = frozenset(name for name, each in catalog.job_types.items() if each.queue == queue)
            if types:
                found.append(UnhandledQueue(queue, declared, types))
    return found


async def check_in_tables(queues: Collection[UnhandledQueue], name: str | None, postgres: str) -> None:
    """Raise `DefinitionError` if the tables prove that a limit of the application `name` would not apply."""
    # Declaring an application must not import the tables.
    from tidelog_projections.projection import Projection
    from tidelog_projections.read.queues import loads
    from tidelog_projections.tables.job_types import job_types

    # An application without a name may be this one, before it got its name.
    ours = {actor_of(name), actor_of(None)}
    evidence: list[tuple[UnhandledQueue, list[Limits]]] = []
    foreign = set[str]()
    with suppress(TidelogError, TimeoutError):
        async with (
            asyncio.timeout(_READ_SECONDS),
            await Projection.connect(postgres, max_connections=1, retry_seconds=0) as tables,
        ):
            declared = await tables.read(job_types)
            foreign = {each.wire_name for each in declared}
            foreign -= {each.wire_name for each in declared if each.application in ours}
            for queue in queues:
                rows = [load.settings for load in await tables.read(loads, None, queue.name)]
                evidence.append((queue, [each for row in rows for each in (row.limits, row.declared)]))
    for queue, applied in evidence:
        queue.check(foreign, *applied)
