"""Commands for operators: `doctor`, `workers`, `rebuild` and `replay`."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.admin.doctor.checks import CHECKS
from tidelog.cli.common import lazy_log, open_tables, read_settings
from tidelog.cli.console import print_json, print_line, print_table
from tidelog.cli.exits import ExitCode, UsageError
from tidelog.cli.options import JsonOption
from tidelog.cli.progress import TERMINAL
from tidelog.runtime import initialising
from tidelog.runtime.connections import open_log, open_projection  # noqa: TID251
from tidelog.runtime.reporting import rebuild_and_report
from tidelog_postgres.errors import ProjectionRefused

if TYPE_CHECKING:
    from tidelog.admin.doctor.findings import Finding
    from tidelog.log.port import Log
    from tidelog.settings import Settings
    from tidelog_projections.projection import Projection

initialise = partial(initialising.initialise, reporter=TERMINAL)

# --- doctor

_CHOICES = ", ".join(
    f"or {name} for {one.on_request}" if one.on_request else name for name, one in CHECKS.items()
)


async def doctor(
    only: Annotated[
        str | None, typer.Option(metavar="A,B", help=f"Run only these checks: {_CHOICES}.")
    ] = None,
    acknowledge: Annotated[
        bool,
        typer.Option(
            "--acknowledge", help="Report the losses of data one last time. A later loss is an error again."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Check the installation for problems. It changes nothing, except for a test value in a store.

    Exit codes: 0 no errors, 1 errors, 3 the log or Postgres does not answer. A loss of data is an error until
    you acknowledge it.
    """
    from tidelog.admin.doctor.examine import Target, examine
    from tidelog.admin.doctor.findings import Health
    from tidelog.admin.views import DoctorView

    settings = read_settings()
    checks = _parse_checks(only)
    if acknowledge and only is not None:
        raise UsageError("--acknowledge covers all losses, so it needs all checks. Leave out --only.")
    databases = sorted({settings.postgres, *settings.outboxes, *([] if settings.kafka else [settings.log])})
    target = replace(Target.of(settings), large_values=settings, databases=databases)
    findings = await examine(target, checks)
    report = DoctorView.of(await _acknowledged(settings, findings) if acknowledge else findings)
    if as_json:
        print_json(report)
    else:
        for finding in report.findings:
            runbook = finding.runbook or f"docs/runbooks/{CHECKS[finding.check].runbook}"
            print_line(_line(finding) + ("" if finding.health is Health.OK else f" ({runbook})"))
    if any(finding.unreachable for finding in report.findings):
        raise typer.Exit(ExitCode.UNREACHABLE)
    if report.health is Health.ERROR:
        raise typer.Exit(ExitCode.FAILED)


async def _acknowledged(settings: Settings, findings: list[Finding]) -> list[Finding]:
    """Acknowledge the losses among the findings, and return them as no errors any more."""
    from tidelog.admin.doctor.findings import Health
    from tidelog_projections.tables import installation

    if times := [finding.lost_at for finding in findings if finding.lost_at is not None]:
        async with open_projection(settings) as projection:
            await projection.read(installation.acknowledge, max(times))
    return [
        each if each.lost_at is None else replace(each, health=Health.OK, advice="It is acknowledged.")
        for each in findings
    ]


def _line(finding: Finding) -> str:
    advice = "" if finding.advice is None else f" -> {finding.advice}"
    name = "" if finding.name is None else f"{finding.name}: "
    return f"{finding.health.value:<8} {finding.check:<11} {name}{finding.message}{advice}"


def _parse_checks(only: str | None) -> Sequence[str]:
    from tidelog.admin.doctor.examine import NAMES

    if only is None:
        return NAMES
    checks = [name.strip() for name in only.split(",")]
    for name in checks:
        if name not in CHECKS:
            raise UsageError(f"There is no check {name!r}. --only accepts: {', '.join(CHECKS)}.")
    return checks


# --- workers, rebuild and replay


async def workers(as_json: JsonOption = False) -> None:
    """List the live workers and those of the last 7 days, most recently seen first."""
    from tidelog.inspection.roster import verified, worker_statuses
    from tidelog.util.clock import wall_clock
    from tidelog.util.formatting import ago
    from tidelog_events.errors import TidelogError
    from tidelog_events.identity import Partition

    settings = read_settings()
    async with lazy_log(settings) as lazy, open_tables(settings, log=lazy) as projection:
        rows, stored, roster = await projection.workers(), await projection.roster(), None
        with suppress(TidelogError):  # `open_tables` has printed that the log cannot be read
            log = await lazy.get()
            partitions = list(map(Partition, range(await log.partitions(settings.topics.commands))))
            roster = await verified(log, settings.topics, stored, partitions, wall_clock())
    now = wall_clock()
    found = worker_statuses(rows, roster, now)
    if as_json:
        print_json({"workers": found})
        return
    numbers = ("leases", "slots", "succeeded", "failed", "expired")
    print_table(
        ("worker", "last seen", *numbers, "status", "application", "digest", "queues"),
        [
            (
                worker.worker_id,
                ago(worker.last_seen, now),
                *("" if (number := getattr(worker, name)) is None else str(number) for name in numbers),
                worker.status,
                worker.application_name,
                worker.short_digest,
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
    from tidelog.inspection.belonging import check_no_other_tables

    settings = read_settings()
    async with open_log(settings) as log:
        await check_no_other_tables(log, settings)
        async with open_projection(settings, create=True) as projection:
            if not force:
                await check_complete(log, settings.topics)
                await _refuse_empty_log(log, settings, projection)
            done = await rebuild_and_report(log, settings, projection, TERMINAL)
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
            " without the jobs, run `tidelog init --anew`"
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
