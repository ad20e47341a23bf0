"""Sends a command about a concurrency key for a user, in one queue or in all."""

from typing import TYPE_CHECKING

from tidelog.monitor.operations import execute
from tidelog.util.clock import gather
from tidelog_events.identity import ALL_QUEUES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidelog.monitor.connections import Connections
    from tidelog.monitor.security.access import Access
    from tidelog_events.commands import KeyCommand
    from tidelog_events.jsontext import Json
    from tidelog_events.replies import Reply


async def execute_for_key(
    connections: Connections, access: Access, cls: type[KeyCommand], fields: Mapping[str, Json]
) -> list[Reply]:
    """As `execute`. A command for all queues goes to each partition."""
    if fields["queue"] != ALL_QUEUES:
        return [await execute(connections, access, cls, fields)]
    partitions = await (await connections.log()).partitions(connections.settings.topics.commands)
    return await gather(
        execute(connections, access, cls, {**fields, "partition": number}) for number in range(partitions)
    )
