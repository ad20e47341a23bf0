"""The command `init`."""

from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.admin import initialise
from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line, print_message
from tidelog.cli.move import move_if_in_postgres
from tidelog.cli.options import JsonOption
from tidelog.runtime.connections import open_log, open_projection  # noqa: TID251
from tidelog.runtime.initialising import has_log_in_postgres

if TYPE_CHECKING:
    from tidelog.settings import Settings


async def init(
    reply_partitions: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1_024,
            help="How many partitions a new topic `replies` gets; by default 12. With hundreds of workers, "
            "choose a multiple of four near their number.",
        ),
    ] = None,
    move_log: Annotated[
        bool,
        typer.Option(
            "--move-log",
            help="If TIDELOG_LOG is on Kafka and Postgres has the log, move it first. Processes that still "
            "use the old log are refused at once; `tidelog move-log` forwards their commands instead.",
        ),
    ] = False,
    finish_move: Annotated[
        bool,
        typer.Option(
            "--finish-move",
            help="As --move-log, but only finish a move that has switched to Kafka, and begin none.",
        ),
    ] = False,
    anew: Annotated[
        bool,
        typer.Option(
            "--anew",
            help="Also create what this installation has had and lost: its tables, its topics or its folder "
            "of large values. It deletes no topic and no value, and rebuilds tables that do not fit the log.",
        ),
    ] = False,
    as_json: JsonOption = False,
    skip_indexes: Annotated[
        bool,
        typer.Option(
            "--skip-indexes",
            help="Leave new indexes of existing tables to the projectors, which build them as they run.",
        ),
    ] = False,
) -> None:
    """Create the topics and the Postgres schema. Safe to repeat.

    Upgrades an older schema, builds its new indexes beside running jobs, and applies TIDELOG_LOG_RETENTION.
    Fails if existing topics have incompatible settings, or if the tables or topics of a used installation are
    missing.
    """
    from tidelog_projections.versions import SCHEMA_VERSION

    settings = read_settings()
    if (move_log or finish_move) and settings.kafka is not None:
        if not move_log:
            await _refuse_new_move(settings)
        await move_if_in_postgres(settings)
    result = await initialise(settings, reply_partitions, anew=anew)
    if not skip_indexes and result.schema_found:  # a new schema has all its indexes
        await _build_indexes(settings)
    if as_json:
        print_json(result)
        return
    created, found = result.topics_created, result.topics_found
    topics = f"created {', '.join(created)}" if created else "all topics exist"
    existing = f"; {', '.join(found)} exist" if created and found else ""
    print_line(f"Log {result.log}: {topics}{existing}")
    upgraded = f"upgraded the schema from version {result.schema_found} to {SCHEMA_VERSION}"
    schema = {0: "created the schema", SCHEMA_VERSION: "schema is up to date"}.get(
        result.schema_found, upgraded
    )
    print_line(f"Postgres {result.postgres}: {schema}")
    for difference in result.weaker:
        print_message(f"tidelog: {difference}. For the consequences, run `tidelog doctor --only topics`.")


async def _build_indexes(settings: Settings) -> None:
    """A failure is only reported, because the installation works, and a deploy must not stop for it."""
    from tidelog_postgres.errors import IndexNotBuilt
    from tidelog_postgres.indexes import build_indexes
    from tidelog_projections.versions import PROJECTION

    async with open_projection(settings) as projection:
        try:
            await build_indexes(projection.postgres, PROJECTION, print_message)
        except IndexNotBuilt as error:
            print_message(f"tidelog: {error}")


async def _refuse_new_move(settings: Settings) -> None:
    """Raise `LogNotMoved` if the log is in Postgres, and its move to Kafka is still to be done.

    No move is needed if an engine has already run on the topics in Kafka.
    """
    from tidelog.admin.move.target import has_engine_run
    from tidelog.log.port import LogNotMoved
    from tidelog.log.postgres.moving import MovingLog

    if not await has_log_in_postgres(settings):
        return
    async with await MovingLog.open(settings.postgres, create=False) as old, open_log(settings) as new:
        if await old.moved_to(settings.topics.state) is None and not await has_engine_run(
            new, settings.topics
        ):
            raise LogNotMoved(
                "The jobs of this installation are in Postgres, and nothing was moved. Either keep the log"
                " there: unset TIDELOG_LOG, or add deploy/docker-compose.postgres.yml to COMPOSE_FILE. Or"
                " move it to Kafka, with no way back: `tidelog init --move-log`, or `docker compose run --rm"
                " init init --move-log`. See docs/runbooks/upgrading.md#with-docker-compose."
            )
