"""Runs the checks concurrently, each with a timeout. The checks of the services and of this host are here."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final, Self

from tidelog.admin.doctor import outbox, sessions
from tidelog.admin.doctor.checks import CHECKS
from tidelog.admin.doctor.findings import CheckContext, Finding, Health, no_outboxes
from tidelog.log.address import open_log
from tidelog.log.kafka.options import KafkaReplication
from tidelog.log.port import Log, LogDescription, LogOutdated, LogUnavailable
from tidelog.log.topics import Topics
from tidelog.util.clock import Clock, gather, wall_clock
from tidelog.util.formatting import plural
from tidelog.util.liveness import silent_seconds
from tidelog.util.together import meanwhile
from tidelog_events.errors import TidelogError
from tidelog_events.instants import Instant
from tidelog_postgres.errors import ProjectionRefused
from tidelog_postgres.indexes import IndexState
from tidelog_postgres.migration import LateIndex
from tidelog_projections.read.inspection import Inspection, inspect
from tidelog_projections.versions import SCHEMA_VERSION

if TYPE_CHECKING:
    from tidelog.log.postgres.outbox import OutboxStatus
    from tidelog.settings import Settings

_LOG: Final = "log"
_POSTGRES: Final = sessions.POSTGRES
_WORKER: Final = "worker"
_ACKNOWLEDGE: Final = "This error stays until you run `tidelog doctor --acknowledge`."
_SILENT_SECONDS: Final = 60.0
_CONNECT_SECONDS: Final = 3.0
"""How long to retry to connect to Postgres."""


async def check_workers(_: CheckContext) -> list[Finding]:
    """The worker processes of this host, for a container's health check."""
    found = silent_seconds()
    if not found:
        advice = "Start one: `tidelog worker MODULE:APP`."
        return [Finding(_WORKER, Health.ERROR, "no worker runs on this host", advice)]
    return [
        Finding(_WORKER, Health.OK, f"worker {worker_id} responds")
        if silent < _SILENT_SECONDS
        else Finding(
            _WORKER,
            Health.ERROR,
            f"worker {worker_id} has not responded for {silent:.0f} s",
            "Restart its process.",
        )
        for worker_id, silent in sorted(found.items())
    ]


_INDEX_RUNBOOK: Final = "docs/runbooks/upgrading.md#an-index-is-missing"
NAMES: Final = tuple(name for name, check in CHECKS.items() if not check.on_request)
"""The checks that run by default."""
_FUNCTIONS: Final[Mapping[str, Callable[[CheckContext], Awaitable[list[Finding]]]]] = {
    name: resolve_name(f"{__package__}.{check.function}") for name, check in CHECKS.items() if check.function
}


@dataclass(frozen=True, slots=True)
class Target:
    """The installation to examine.

    Attributes:
        open_log: opens the log; must not create one.
        inspect: looks at Postgres; must not create a schema.
        topics, partitions, replication: what the settings demand.
        outboxes: reads what waits in the databases whose jobs are forwarded to the log.
        clock: this host's clock.
        service_seconds: timeout for the first reply of the log and of Postgres.
        check_seconds: timeout of each check.
        large_values: as in `CheckContext`.
        databases: the addresses of Postgres at which to look for locks and old snapshots.
    """

    open_log: Callable[[], AbstractAsyncContextManager[Log]]
    inspect: Callable[[], Awaitable[Inspection]]
    topics: Topics
    partitions: int
    replication: KafkaReplication | None
    outboxes: Callable[[], Awaitable[Sequence[OutboxStatus]]] = no_outboxes
    clock: Clock = wall_clock
    service_seconds: float = 15.0
    check_seconds: float = 30.0
    large_values: Settings | None = None
    databases: Collection[str] = ()

    @classmethod
    def of(cls, settings: Settings) -> Self:
        """The installation with these settings."""
        return cls(
            open_log=lambda: _opened(settings),
            inspect=lambda: inspect(settings.postgres, retry_seconds=_CONNECT_SECONDS),
            topics=settings.topics,
            partitions=settings.partitions,
            replication=None if settings.kafka is None else settings.kafka.replication,
            outboxes=lambda: outbox.outbox_statuses(settings),
        )


@asynccontextmanager
async def _opened(settings: Settings) -> AsyncIterator[Log]:
    async with await open_log(settings.log, kafka=settings.kafka, create=False) as log:
        yield log


async def examine(target: Target, only: Collection[str]) -> list[Finding]:
    """Run the named checks. A service that they need and that does not answer is reported too."""
    has_ended = asyncio.Event()

    async def run_checks() -> list[Finding]:
        findings = await _run_checks(target, only)
        has_ended.set()
        return findings

    others = [sessions.check_sessions(each, has_ended) for each in target.databases if _POSTGRES in only]
    return list(chain.from_iterable(await gather([run_checks(), *others])))


async def _run_checks(target: Target, only: Collection[str]) -> list[Finding]:
    needs_postgres = any(CHECKS[name].needs_postgres for name in only)
    async with (
        AsyncExitStack() as stack,
        meanwhile(_inspect_postgres(target) if needs_postgres else _skip()) as inspecting,
    ):
        log, log_finding = await _open_log(stack, target)

        async def check(log: Log, name: str) -> list[Finding]:
            if name == outbox.OUTBOX:
                await inspecting  # it may hold all the connections that the role is allowed
            context = CheckContext(
                log=log,
                topics=target.topics,
                partitions=target.partitions,
                replication=target.replication,
                postgres=(await inspecting)[0] if CHECKS[name].needs_postgres else None,
                outboxes=target.outboxes,
                clock=target.clock,
                large_values=target.large_values,
            )
            return await _check(name, context, target.check_seconds)

        checked = [] if log is None else await gather(check(log, name) for name in _FUNCTIONS if name in only)
        inspection, postgres_finding = await inspecting
        findings = [log_finding] if _LOG in only or log_finding.unreachable else []
        if postgres_finding is not None and (_POSTGRES in only or postgres_finding.health is not Health.OK):
            findings.append(postgres_finding)
        findings += chain.from_iterable(checked)
        if any(finding.lost_at is not None for finding in findings):
            if not needs_postgres:
                inspection, _ = await _inspect_postgres(target)
            findings = _unacknowledged(findings, inspection.acknowledged_until if inspection else None)
        # Checks that meet the log of an earlier release report that as a finding of the log. One is enough.
        of_log = [finding for finding in findings if finding.check == _LOG]
        return of_log[-1:] + [finding for finding in findings if finding.check != _LOG]


def _unacknowledged(findings: list[Finding], until: Instant | None) -> list[Finding]:
    """Drop the losses that were acknowledged, and tell for the others how to do that."""
    return [
        finding if finding.lost_at is None else replace(finding, advice=f"{finding.advice} {_ACKNOWLEDGE}")
        for finding in findings
        if finding.lost_at is None or until is None or finding.lost_at > until
    ]


async def _check(name: str, context: CheckContext, seconds: float) -> list[Finding]:
    try:
        async with asyncio.timeout(seconds):
            return await _FUNCTIONS[name](context)
    except LogOutdated as error:
        return [Finding(_LOG, Health.ERROR, str(error))]
    except (TidelogError, TimeoutError) as error:
        return [_failed(name, error, f"this check did not finish within {seconds:g} s")]


async def _open_log(stack: AsyncExitStack, target: Target) -> tuple[Log | None, Finding]:
    try:
        async with asyncio.timeout(target.service_seconds):
            log = await stack.enter_async_context(target.open_log())
            return log, judge_log(log.address, await log.describe())
    except (TidelogError, TimeoutError) as error:
        return None, _failed(_LOG, error, "the log does not answer")


async def _inspect_postgres(target: Target) -> tuple[Inspection | None, Finding]:
    try:
        async with asyncio.timeout(target.service_seconds):
            inspection = await target.inspect()
    except (TidelogError, TimeoutError) as error:
        return None, _failed(_POSTGRES, error, "Postgres does not answer")
    # Without a current schema, the other checks have nothing to read.
    return (inspection if inspection.schema_version >= SCHEMA_VERSION else None), judge_postgres(inspection)


async def _skip() -> tuple[None, None]:
    return None, None


def _failed(name: str, error: TidelogError | TimeoutError, timed_out: str) -> Finding:
    """A check that could not run. The messages of our errors say what to do."""
    if isinstance(error, TimeoutError):
        return Finding(
            name, Health.ERROR, timed_out, "Check that its host is not overloaded.", unreachable=True
        )
    is_service = name in {_LOG, _POSTGRES} and not isinstance(error, ProjectionRefused)
    return Finding(
        name, Health.ERROR, str(error), unreachable=is_service or isinstance(error, LogUnavailable)
    )


def judge_log(address: str, found: LogDescription) -> Finding:
    """What the log runs on."""
    kind = {"kafka": "Kafka", "postgresql": "PostgreSQL"}.get(found.kind, found.kind)
    version = "" if found.version is None else f" {found.version}"
    brokers = f", {plural(found.brokers, 'broker')}" if found.brokers else ""
    return Finding(_LOG, Health.OK, f"{address}: {kind}{version}{brokers}")


def judge_postgres(found: Inspection) -> Finding:
    """The versions of server and schema, and the indexes that an upgrade has still to build."""
    server = f"{found.address}: PostgreSQL {found.server_version}"
    version = found.schema_version
    if version == SCHEMA_VERSION or found.is_compatible:
        return _judge_indexes(f"{server}, schema version {version}", found.unbuilt_indexes)
    if version > SCHEMA_VERSION:
        return Finding(
            _POSTGRES,
            Health.WARNING,
            f"{server}, schema version {version}, but this release of Tidelog has {SCHEMA_VERSION}",
            "Upgrade Tidelog on this host. Projectors of this release cannot start any more.",
        )
    if version:
        return Finding(
            _POSTGRES,
            Health.ERROR,
            f"{server}, schema version {version}, but this release of Tidelog needs {SCHEMA_VERSION}",
            "Upgrade the schema: `tidelog init`.",
        )
    return Finding(_POSTGRES, Health.ERROR, f"{server}, without a schema", "Create it: `tidelog init`.")


def _judge_indexes(message: str, unbuilt: Mapping[LateIndex, IndexState]) -> Finding:
    if not unbuilt:
        return Finding(_POSTGRES, Health.OK, message)
    message += f", without the index {' and '.join(map(str, unbuilt))}, so some queries are slow"
    advice = (
        "Build it: `tidelog init`, as the role that owns the tables. Jobs and queries continue meanwhile."
    )
    if IndexState.BUILDING in unbuilt.values():
        advice = "A session is building it. `tidelog init` shows the progress."
    return Finding(_POSTGRES, Health.WARNING, message, advice, runbook=_INDEX_RUNBOOK)
