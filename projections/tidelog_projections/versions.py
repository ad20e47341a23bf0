"""The schema of the projection with its migrations, which are in `schema/`."""

from typing import Final

from tidelog_postgres.connection import SCHEMA
from tidelog_postgres.migration import Schema
from tidelog_projections.old_data import keeping_queue_stats

SWAP_LOCK: Final = 0x71DE_0002
"""Advisory lock: shared by every batch, exclusive while an upgrade or a rebuild changes the projection."""
PROJECTION: Final = Schema.read(SCHEMA, "tidelog_projections", lock=SWAP_LOCK, around=keeping_queue_stats)
SCHEMA_VERSION: Final = PROJECTION.version
