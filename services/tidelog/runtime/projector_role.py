"""Opens a projector, with the relays of its outboxes and the sweeper of large values."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial

from tidelog.client.sending.encoding import open_codec
from tidelog.inspection.belonging import check_tables
from tidelog.log.postgres.log import PostgresLog
from tidelog.metrics.probes import Probe, log_responds, probed
from tidelog.roles.projector.job_type_copies import keep_job_types_copied
from tidelog.roles.projector.projector import Projector
from tidelog.roles.projector.relay import Relay
from tidelog.runtime.connections import open_log, open_projection  # noqa: TID251
from tidelog.runtime.roles import Role, require_topics
from tidelog.settings import Settings
from tidelog.util.clock import gather
from tidelog.util.together import meanwhile
from tidelog_postgres.address import is_postgres
from tidelog_postgres.embedded import require_server
from tidelog_postgres.indexes import build_indexes_patiently
from tidelog_projections.versions import PROJECTION

logger = logging.getLogger("tidelog.cli")


@asynccontextmanager
async def open_projector(
    settings: Settings, *, metrics_enabled: bool, probe: Probe | None = None
) -> AsyncIterator[Role]:
    """Open a projector. It creates or upgrades the schema of the tables, and builds new indexes as it runs.

    `probe` learns whether it is at work, even without metrics.
    """
    async with open_log(settings) as log:
        log.replace_dead_members_at_once()
        require_server(settings.postgres)  # only `up` and `init` create one
        await require_topics(log, settings)
        await check_tables(log, settings)
        async with open_projection(settings, create=True) as projection, open_codec(None, settings) as codec:
            logger.info("Projector started. Log: %s. Postgres: %s.", log.address, projection.address)
            relays = [
                Relay(log, settings.topics, address, create=address == settings.postgres, tables=projection)
                for address in settings.outboxes
            ]
            projecting = Projector(
                log,
                settings.topics,
                projection,
                delay=settings.projection_delay,
                log_address=settings.log if is_postgres(settings.log) else None,
            )
            roles = [projecting.run, *(relay.run for relay in relays)]
            if codec.large is not None:
                from tidelog.admin.sweeper import Sweeper

                roles.append(Sweeper(log, projection, codec.large).run)

            async def is_ready() -> bool:
                await projection.positions()
                return projecting.has_joined and await log_responds(log, settings.topics)

            async def copy_job_types() -> None:
                if isinstance(log, PostgresLog):
                    await keep_job_types_copied(projection, log.session, settings.topics.commands)

            async def run(stop: asyncio.Event) -> None:
                probing = nullcontext() if probe is None else meanwhile(probe.run(is_ready))
                indexing = build_indexes_patiently(projection.postgres, PROJECTION)
                async with probing, meanwhile(indexing), meanwhile(copy_job_types()):
                    await gather(role(stop) for role in roles)

            if not metrics_enabled:
                yield run
                return
            from tidelog.metrics.definitions import EVENTS_BEHIND
            from tidelog.metrics.serving import counting_unread, reading
            from tidelog.roles.projector.metrics import read_projector

            unread = counting_unread(EVENTS_BEHIND, log, settings.topics, lambda: projecting.next_offsets)
            with reading(partial(read_projector, projecting)):
                async with unread, probed("projector", is_ready):
                    yield run
