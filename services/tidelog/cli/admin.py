"""Commands for operators: `doctor`, `workers`, `rebuild` and `replay`; and the work of `init`."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.common import catch_up, read_settings
from tidelog.cli.compat import import_sqlite_log, rebuild_if_of_another_log
from tidelog.cli.console import print_json, print_line, print_message, print_table
from tidelog.cli.exits import ExitCode, UsageError
from tidelog.cli.options import JsonOption
from tidelog.cli.progress import rebuild_with_bar
from tidelog.cli.retention import set_retention
from tidelog.runtime.connections import open_log, open_projection
from tidelog_events.errors import TidelogError
from tidelog_projections.errors import MISMATCH_ADVICE, ProjectionRefused

if TYPE_CHECKING:
    from tidelog.admin.doctor.findings import Finding
    from tidelog.log.port import Log, TopicDescription, TopicSpec
    from tidelog.log.topics import TopicDifference
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

# --- init


@dataclass(frozen=True, slots=True)
class Initialised:
    """What `tidelog init` created and found, as it prints it with `--json`.

    Attributes:
        log, postgres: the addresses of the log and of Postgres.
        weaker: settings of existing topics that are less safe than those of new ones, but work.
        schema_found: the version that the schema had before, or 0.
    """

    log: str
    postgres: str
    topics_created: list[str]
    topics_found: list[str]
    weaker: list[str]
    schema_found: int


async def initialise(
    settings: Settings, reply_partitions: int | None = None, *, is_implicit: bool = False
) -> Initialised:
    """Create the topics and the Postgres schema, if they are missing.

    `tidelog up` sets `is_implicit`. In edition 2, only a new installation then gets a folder of large values,
    because the volume of an existing one may not be mounted.

    Raises:
        TopicMismatch: existing topics have other partitions or another cleanup policy, or are less safe than
            the settings demand. Nothing was created.
        TargetInUse: the topics hold an unfinished restore.
        LogNotMoved: the jobs are in Postgres, and `tidelog move-log` has to create the topics.
        LogError, ProjectionError: the log has moved, or the log or Postgres cannot be used.
    """
    from tidelog.admin.move.target import check_complete, check_moved, check_ready, copy_lock
    from tidelog.log.port import TopicMismatch
    from tidelog.log.topics import topic_retention
    from tidelog.util.private import protect_own_folder
    from tidelog_projections.postgres.embedded import embedded_folder

    async with open_log(settings, create=True) as log:
        protect_own_folder(embedded_folder(settings.postgres) or Path(settings.store))
        names = [spec.name for spec in settings.topics.specs()]
        was_imported = await import_sqlite_log(log, settings, names)
        existing = await log.describe_topics(names)
        if settings.kafka is None and settings.topics.state in existing:
            await log.partitions(settings.topics.state)  # raises `LogMoved`, which says more than a mismatch
        if settings.kafka is None and existing.keys() == {settings.topics.commands}:
            raise TopicMismatch(
                f"Postgres at {log.address} has the outbox of an installation whose log is elsewhere. Set"
                " that address, such as TIDELOG_LOG=kafka://HOST:PORT. For a new installation, use another"
                " database. Nothing was created."
            )
        specs = settings.topics.specs_beside(existing, settings.partitions, reply_partitions)
        weaker = await check_topics(log, settings, specs, existing)
        async with open_projection(settings, create=True) as projection, AsyncExitStack() as stack:
            if settings.kafka is not None and settings.topics.replies in existing:
                await check_ready(log, settings)
            elif settings.kafka is not None:
                # All roles wait for `replies`, so creating it puts the other topics to use.
                if await has_log_in_postgres(settings):
                    await check_moved(log, settings)
                await stack.enter_async_context(copy_lock(projection))
                await check_complete(log, settings.topics)
                existing = await log.describe_topics(names)
                specs = settings.topics.specs_beside(existing, settings.partitions, reply_partitions)
            if settings.log != settings.postgres:
                await create_outbox(settings)
            if settings.log_retention is not None:  # a cluster may refuse to keep records forever
                kept, history = topic_retention(settings.log_retention), settings.topics.history
                specs = [replace(s, retention_seconds=kept) if s.name in history else s for s in specs]
            created = await log.create_topics(specs)
            if settings.log_retention is not None:
                await set_retention(log, settings, settings.log_retention)
            if was_imported:
                await rebuild_if_of_another_log(log, settings, projection)
            await _warn_of_jobs_of_another_log(log, settings, projection)
            may_create = not (is_implicit and existing) or settings._creates_folder  # noqa: SLF001
            if may_create and settings.large_values and settings.large_values != "postgres":
                await _create_store(settings.large_values, settings)
            found = [spec.name for spec in specs if spec.name not in created]
            return Initialised(
                log.address, projection.address, created, found, weaker, projection.schema_found
            )


async def _create_store(url: str, settings: Settings) -> None:
    """Make the folder of large values. This host may lack the store, and projectors make the folder too."""
    from tidelog.values.large import LargeValues
    from tidelog.values.stores import FileValues

    store = FileValues(url, settings.prefix)
    try:
        async with LargeValues(settings, store).asking(10):
            await store.create()
    except TidelogError as error:
        print_message(f"tidelog: Large values have no folder yet. {error}")


async def _warn_of_jobs_of_another_log(log: Log, settings: Settings, projection: Projection) -> None:
    from tidelog.inspection.mismatches import foreign_partitions

    query = "SELECT count(*) FROM tidelog.jobs WHERE terminal_at IS NULL AND partition = ANY($1)"
    with suppress(TidelogError):  # an outage must not fail a deploy, and the projector compares them again
        found = await foreign_partitions(projection, log, settings.topics)
        if count := await projection.read(lambda c: c.fetchval(query, [*filter(found.get, found)])):
            print_message(f"tidelog: Postgres has unfinished jobs of another log: {count}. {MISMATCH_ADVICE}")


async def has_log_in_postgres(settings: Settings) -> bool:
    """Whether Postgres has a log that no move has closed. Upgrades its schema, as the move requires."""
    from tidelog.log.port import LogMoved, LogNotFound
    from tidelog.log.postgres.log import PostgresLog
    from tidelog.log.postgres.outbox import HoldsLog, Outbox
    from tidelog.log.postgres.session import AS_OUTBOX

    try:
        async with await PostgresLog.open(settings.postgres, create=False, purpose=AS_OUTBOX) as log:
            if not await log.describe_topics([settings.topics.commands]):
                return False
        async with await Outbox.open(settings.postgres, settings.topics.commands, create=True):
            return False
    except LogNotFound:
        return False
    except (HoldsLog, LogMoved):
        return True


async def create_outbox(settings: Settings) -> None:
    """Create the outbox in Postgres, unless Postgres has its own log."""
    from tidelog.log.port import LogMoved
    from tidelog.log.postgres.outbox import HoldsLog, Outbox

    try:
        async with await Outbox.open(settings.postgres, settings.topics.commands, create=True):
            pass
    except (HoldsLog, LogMoved) as error:
        print_message(f"tidelog: {error}")


async def check_topics(
    log: Log, settings: Settings, specs: Sequence[TopicSpec], existing: Mapping[str, TopicDescription]
) -> list[str]:
    """List the topic settings that are less safe but work. Raises `TopicMismatch` for incompatible ones."""
    from tidelog.log.port import TopicMismatch
    from tidelog.log.topics import FIXED_SETTINGS, PARTITIONS_ADVICE, TopicSetting, compare_topic

    demanded = {
        TopicSetting.REPLICATION: settings.kafka_replication_factor,
        TopicSetting.MIN_INSYNC: settings.kafka_min_insync_replicas,
    }
    replication = await _replication(log, settings)
    wrong: list[TopicDifference] = []
    weaker: list[str] = []
    for spec in specs:
        if spec.name in existing:
            for difference in compare_topic(spec, existing[spec.name], replication):
                if difference.setting in FIXED_SETTINGS or demanded.get(difference.setting) is not None:
                    wrong.append(difference)
                else:
                    weaker.append(str(difference))
    if wrong:
        resized = {difference.topic for difference in wrong if difference.setting is TopicSetting.PARTITIONS}
        advice = f"{PARTITIONS_ADVICE} " if resized else ""
        if resized == {settings.topics.replies}:
            advice = f"To resize {settings.topics.replies} on Kafka, stop all processes and delete it first. "
        raise TopicMismatch(
            f"Existing topics at {log.address} have incompatible settings: {'; '.join(map(str, wrong))}. "
            f"{advice}For a new installation, choose another TIDELOG_PREFIX. Replication can be changed with "
            "Kafka's tools. Nothing was created."
        )
    return weaker


async def _replication(log: Log, settings: Settings) -> tuple[int, int] | None:
    """Replication factor and minimum in-sync replicas. Raises `WrongKafkaOptions` without enough brokers."""
    from tidelog.log.kafka.options import WrongKafkaOptions

    if settings.kafka is None:
        return None
    try:
        return settings.kafka.replication.for_brokers((await log.describe()).brokers)
    except WrongKafkaOptions as error:
        error.add_note(
            "The settings are TIDELOG_KAFKA_REPLICATION_FACTOR and TIDELOG_KAFKA_MIN_INSYNC_REPLICAS."
        )
        raise


# --- doctor


async def doctor(
    only: Annotated[
        str | None,
        typer.Option(
            metavar="A,B",
            help="Run only these checks: log, postgres, topics, growth, owners, lag, projection, queues, "
            "failures, schedules, observers, outbox, values, clock, rejects, or worker for the workers of "
            "this host.",
        ),
    ] = None,
    require_observers: Annotated[
        bool,
        typer.Option(
            "--require-observers", help="An observer, source or sink without a process is an error."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Check the installation for problems. It changes nothing, except for a test value in a store.

    Exit codes: 0 no errors, 1 errors, 3 the log or Postgres does not answer.
    """
    from tidelog.admin.doctor.examine import RUNBOOKS, Target, examine
    from tidelog.admin.doctor.findings import Health
    from tidelog.admin.views import DoctorView

    settings = read_settings()
    checks = _parse_checks(only)
    databases = sorted({settings.postgres, *settings.outboxes, *([] if settings.kafka else [settings.log])})
    target = replace(
        Target.of(settings), requires_observers=require_observers, large_values=settings, databases=databases
    )
    report = DoctorView.of(await examine(target, checks))
    if as_json:
        print_json(report)
    else:
        for finding in report.findings:
            runbook = (
                "" if finding.health is Health.OK else f" ({finding.runbook or RUNBOOKS[finding.check]})"
            )
            print_line(_line(finding) + runbook)
    if any(finding.unreachable for finding in report.findings):
        raise typer.Exit(ExitCode.UNREACHABLE)
    if report.health is Health.ERROR:
        raise typer.Exit(ExitCode.FAILED)


def _line(finding: Finding) -> str:
    advice = "" if finding.advice is None else f" -> {finding.advice}"
    return f"{finding.health.value:<8} {finding.check:<11} {finding.message}{advice}"


def _parse_checks(only: str | None) -> Sequence[str]:
    from tidelog.admin.doctor.examine import NAMES, ON_REQUEST

    if only is None:
        return NAMES
    checks = [name.strip() for name in only.split(",")]
    known = (*NAMES, *ON_REQUEST)
    for name in checks:
        if name not in known:
            raise UsageError(f"There is no check {name!r}. --only accepts: {', '.join(known)}.")
    return checks


# --- workers, rebuild and replay


async def workers(as_json: JsonOption = False) -> None:
    """List workers active in the last 7 days, most recently seen first."""
    from tidelog.inspection.active_workers import NO_WORKERS, all_active_workers
    from tidelog.util.clock import wall_clock
    from tidelog.util.formatting import ago

    settings, active = read_settings(), NO_WORKERS
    async with open_projection(settings) as projection:
        if await catch_up(settings, projection, None):
            async with open_log(settings) as log:
                active = await all_active_workers(log, settings.topics)
        now = wall_clock()
        found = active.join(await projection.workers(), now)
    if as_json:
        print_json({"workers": found})
        return
    numbers = ("leases", "slots", "succeeded", "failed", "expired")
    print_table(
        ("worker", "last seen", *numbers, "queues"),
        [
            (
                worker.worker_id,
                ago(worker.last_seen, now),
                *("" if (number := getattr(worker, name)) is None else str(number) for name in numbers),
                " ".join(worker.queues),
            )
            for worker in found
        ],
        right=numbers,
    )


async def rebuild(
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Replace the tables even if the log never had a job, or is an incomplete copy that an"
            " interrupted move or restore has left.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Rebuild the Postgres tables from the log.

    The old rows can be read until the new ones replace them. What you have attached to the tables stays.
    Unfinished jobs that the log lacks are saved for `tidelog enqueue-lost`.
    """
    from tidelog.admin.move.target import check_complete

    settings = read_settings()
    async with open_log(settings) as log, open_projection(settings, create=True) as projection:
        if not force:
            await check_complete(log, settings.topics)
            await _refuse_empty_log(log, settings, projection)
        done = await rebuild_with_bar(log, settings, projection)
    if done.lost:
        print_message(f"tidelog: Jobs that the log lacks, saved for `tidelog enqueue-lost`: {done.lost}")
    if as_json:
        print_json({"partitions": done.partitions, "jobs": done.jobs, "transitions": done.transitions})
    else:
        print_line(f"Rebuilt {done.jobs} jobs from {done.transitions} events in {done.partitions} partitions")


async def _refuse_empty_log(log: Log, settings: Settings, projection: Projection) -> None:
    from tidelog.roles.projector.records import has_had_jobs

    has_jobs = await projection.postgres.run(lambda c: c.fetchval("SELECT EXISTS (SELECT FROM tidelog.jobs)"))
    if has_jobs and not await has_had_jobs(log, settings.topics.transitions):
        raise ProjectionRefused(
            f"The tables have jobs, but the log {log.address} never had one, so a rebuild would remove them"
            " all. Check TIDELOG_LOG and TIDELOG_PREFIX. After an upgrade from 0.1.0, run `tidelog init`,"
            " which imports the log. If the log is lost, `tidelog restore` needs these tables. To start"
            " without the jobs, set TIDELOG_POSTGRES to another database"
        )


def replay(
    file: Annotated[str, typer.Argument(metavar="FILE", help="Script of JSON lines; - for standard input.")],
    partitions: Annotated[int, typer.Option(min=1, help="Number of partitions.")] = 1,
    state: Annotated[
        bool, typer.Option("--state", help="Print the final record of each job at the end.")
    ] = False,
) -> None:
    """Run a script of commands through the engine's rules, in memory and on virtual time."""
    from tidelog.core.replay import BadInput, Replay

    runner = Replay(partitions)
    out = sys.stdout.buffer
    try:
        with sys.stdin.buffer if file == "-" else Path(file).open("rb") as lines:
            for line in runner.run(lines):
                out.write(line + b"\n")
            if state:
                for line in runner.records():
                    out.write(line + b"\n")
    except BadInput as error:
        raise UsageError(f"replay: {error}") from None
    except OSError as error:
        if error.filename is None:  # the error is not about the script: the output was closed
            raise
        raise UsageError(f"replay: cannot read {file}: {error.strerror}") from None
    finally:
        out.flush()
