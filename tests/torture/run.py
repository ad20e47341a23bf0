"""A torture run: processes are killed and paused under load, and an audit checks everything."""

import argparse
import asyncio
import logging
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeAlias
from uuid import uuid4

from rich.console import Console
from rich.table import Table
from tests.providers.hosts import Host
from tests.providers.kafka import running_own_kafka
from tests.providers.kafka_broker import Broker
from tests.providers.postgres import create_database
from tests.torture import encrypted
from tests.torture.administrator import end_hanging_transactions
from tests.torture.audit import Audit
from tests.torture.cleaners import repacking, unchanged
from tests.torture.faults import Action, FaultKind, Target, inject, plan
from tests.torture.jobs import HANDLER_JOURNAL, OBSERVER_JOURNAL, PIPED, PIPING, QUEUES, SCHEDULES, Kind
from tests.torture.journal import Journal
from tests.torture.load import LoadClient, Mix, call_jobs, operator
from tests.torture.piping import Pipe
from tests.torture.tables import Tables
from tests.torture.targets import Kafka, Postgres, Role, running, running_postgres

from tidelog.app import App
from tidelog.cli.admin import initialise
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.port import Log
from tidelog.settings import Settings
from tidelog.util.clock import gather
from tidelog.util.together import meanwhile
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId
from tidelog_projections.projection import Projection

_PARTITIONS: Final = 4
_CLIENTS: Final = 6
_FIRST_SECONDS: Final = 60.0
_LOOK_SECONDS: Final = 0.2
_MEASURED_JOBS: Final = 5_000
_SHOWN: Final = 50

ROLE_FAULTS: Final = (
    *(FaultKind(Action.KILL, role, 0.0, 2.0) for role in ("engine", "worker", "projector", "observer")),
    # Longer than a lease or a group's session, so that others take over and the paused process is fenced.
    FaultKind(Action.PAUSE, "worker", 4.0, 8.0),
    *(FaultKind(Action.PAUSE, role, 7.0, 10.0) for role in ("engine", "projector", "observer")),
)
ALL_FAULTS: Final = (
    *ROLE_FAULTS,
    *(FaultKind(Action.KILL, service, 0.0, 3.0) for service in ("postgres", "broker")),
    *(FaultKind(Action.PAUSE, service, 2.0, 6.0) for service in ("postgres", "broker")),
)


class NotSettled(TidelogError):
    """Jobs did not end, or Postgres or the observer did not catch up in time."""


@dataclass(frozen=True, slots=True)
class Options:
    """What happens in a run.

    Attributes:
        seed: determines the load and the faults.
        seconds: of load and faults.
        faults: the possible ones; those without a target are left out.
        gap: the shortest and the longest time between the starts of two faults.
        settle_seconds: how long jobs, Postgres and the observer may take after the load.
        rate: jobs per second, or None for half of the measured capacity. The workers must have slots for
            twice as many, or jobs are left at the end.
        mix: the kinds of jobs.
        slots: how many jobs a worker runs at once.
        retention: seconds for which ended jobs are kept.
        repacks: whether further cleaners repack a log in Postgres all the time, and are killed doing it.
        pipes: whether, on Kafka, a source and a sink run too, with `rate` records a second.
        up: whether the engines are `tidelog up`. Only the worker with encryption then runs apart from them.
        hosts: by the name of a process, such as `engine-0`, the host on which it runs.
    """

    seed: int
    seconds: float
    faults: Sequence[FaultKind] = ALL_FAULTS
    gap: tuple[float, float] = (2.0, 4.4)
    settle_seconds: float = 60.0
    rate: float | None = 15.0
    mix: Mix = field(default_factory=Mix)
    slots: int = 16
    retention: float = 24 * 3_600.0
    repacks: bool = False
    pipes: bool = False
    up: bool = False
    hosts: Mapping[str, Host] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run.

    Attributes:
        problems: broken rules.
        counts: what the audit counted.
        faults: how many there were of each kind.
        exits: by role, how many processes ended without being stopped or killed.
        tracebacks: by role, how many are in its logs.
    """

    problems: Sequence[str]
    counts: Mapping[str, int]
    faults: Mapping[str, int]
    exits: Mapping[str, int]
    tracebacks: Mapping[str, int]

    def to_table(self, title: str) -> Table:
        """All numbers, for people."""
        table = Table("", "", title=title, show_header=False)
        for heading, counts in (
            ("faults", self.faults),
            ("processes that ended unexpectedly", self.exits),
            ("tracebacks", self.tracebacks),
            ("audit", {**self.counts, "broken rules": len(self.problems)}),
        ):
            table.add_section()
            table.add_row(heading, "" if counts else "none", style="bold")
            for name, count in sorted(counts.items()):
                table.add_row(f"  {name}", f"{count:,}")
        return table


@dataclass(frozen=True, slots=True)
class Deployment:
    """The installation under test."""

    settings: Settings
    log: Log
    audit: Audit
    roles: Sequence[Role]


Monitor: TypeAlias = Callable[[Deployment], Coroutine[Any, Any, None]]
Disturbance: TypeAlias = Callable[[Deployment], Coroutine[Any, Any, Mapping[str, int]]]
"""Injects faults, and returns how many there were of each kind. The load lasts until then."""


async def run(
    options: Options,
    folder: Path,
    postgres: Postgres | str,
    broker: Broker | None,
    *,
    say: Callable[[str], None] = print,
    monitor: Monitor | None = None,
) -> Outcome:
    """Run a torture test. All processes that it starts have ended when it returns or raises.

    Args:
        options: what happens.
        folder: for journals and logs.
        postgres: may be killed, unless it is only an address.
        broker: may be killed. Without one the log is in Postgres.
        say: shows the progress.
        monitor: runs during the load, and is then cancelled.

    Raises:
        NotSettled: within `settle_seconds`.
    """

    async def inject_faults(deployment: Deployment) -> Mapping[str, int]:
        targets: dict[str, list[Target]] = {} if isinstance(postgres, str) else {"postgres": [postgres]}
        for role in deployment.roles:
            targets.setdefault(role.name.partition("-")[0], []).append(role)
        if broker is not None:
            targets["broker"] = [Kafka(broker)]
        kinds = [kind for kind in options.faults if kind.role in targets]
        ends_at = time.monotonic() + options.seconds
        injected = await inject(plan(options.seed, kinds, options.seconds, options.gap), targets)
        await asyncio.sleep(ends_at - time.monotonic())
        return injected

    bootstrap = None if broker is None else broker.address
    server = postgres if isinstance(postgres, str) else postgres.dsn
    return await run_audited(options, folder, server, bootstrap, inject_faults, say=say, monitor=monitor)


async def run_audited(
    options: Options,
    folder: Path,
    server: str,
    bootstrap: str | None,
    disturb: Disturbance,
    *,
    say: Callable[[str], None] = print,
    monitor: Monitor | None = None,
) -> Outcome:
    """As `run`, with the addresses of Postgres and Kafka, and with any faults."""
    database = await create_database(server)
    settings = Settings(
        postgres=database,
        log=database if bootstrap is None else f"kafka://{bootstrap}",
        prefix=f"torture-{uuid4().hex[:8]}",
        partitions=_PARTITIONS,
        retention_succeeded=f"{options.retention}s",
        retention_cancelled=f"{options.retention}s",
        retention_dead_lettered=f"{options.retention}s",
        retention_quarantined=f"{options.retention}s",
    )
    await initialise(settings)
    await encrypted.store_data_keys(database)
    pipe = Pipe(bootstrap, settings.prefix) if options.pipes and bootstrap is not None else None
    roles = _make_roles(options, settings, folder, pipes=pipe is not None)
    every_role = [role for of_kind in roles.values() for role in of_kind]
    for role in every_role:
        role.host = options.hosts.get(role.name)
    journals = Journal(folder / "handlers.jsonl"), Journal(folder / "observers.jsonl")
    audit = Audit(_PARTITIONS, settings.retention.succeeded, *journals)
    log_ends = asyncio.Event()
    async with await open_log(settings.log) as log, asyncio.TaskGroup() as group, AsyncExitStack() as stack:
        if options.repacks and bootstrap is None:
            await stack.enter_async_context(unchanged(log, settings.topics.transitions, audit.problems))
            await stack.enter_async_context(repacking(database, options.seed, audit.counts, pause=0.4))
        if pipe is not None:
            await pipe.create(log)
        if bootstrap is not None:
            await stack.enter_async_context(
                meanwhile(end_hanging_transactions(log, settings.topics, audit.counts))
            )
        deployment = Deployment(settings, log, audit, every_role)
        following = group.create_task(audit.follow(log, settings.topics.transitions, log_ends))
        async with running([role for role in every_role if role not in roles["engine"]]):
            async with running(roles["engine"]), App(settings).client() as client:
                await _run_first_job(client, audit)
                async with operator(client, audit):
                    rate = options.rate or await _measure_half_of_capacity(deployment, options)
                    say(f"{rate:,.0f} jobs/s")
                    for schedule in SCHEDULES:
                        await client.put_schedule(schedule, timeout=_FIRST_SECONDS)
                    monitoring = None if monitor is None else group.create_task(monitor(deployment))
                    async with (
                        _load(deployment, options, rate, options.mix),
                        nullcontext()
                        if pipe is None
                        else pipe.feeding(options.seed, rate, options.settle_seconds),
                    ):
                        injected = await disturb(deployment)
                    if monitoring is not None:
                        monitoring.cancel()
                    for schedule in SCHEDULES:
                        await client.remove_schedule(schedule.schedule_id, timeout=_FIRST_SECONDS)
                    if pipe is not None:
                        await pipe.wait_for_outputs(options.settle_seconds)
                    await _settle(deployment, options.settle_seconds)
            # Without engines nothing is purged any more, so the tables can be compared with the log.
            log_ends.set()
            await following
            await _wait_for_postgres(deployment, options.settle_seconds)
            audit.finish(await Tables.read(settings.postgres))
    if pipe is not None:
        audit.counts["records from topic to topic"], broken = await asyncio.to_thread(pipe.check)
        audit.problems += broken
    return Outcome(
        [
            *audit.problems,
            *(
                f"{role.name} was stopped, and ended with {role.last_exit}"
                for role in every_role
                if role.last_exit != 0
            ),
        ],
        audit.counts,
        injected,
        exits={role.name: len(role.exits) for role in every_role if role.exits},
        tracebacks={role.name: role.tracebacks for role in every_role if role.tracebacks},
    )


def _make_roles(options: Options, settings: Settings, folder: Path, *, pipes: bool) -> dict[str, list[Role]]:
    """Two processes of each role, and a worker with encryption."""
    environment = {
        **os.environ,
        "TIDELOG_LOG": settings.log,
        "TIDELOG_POSTGRES": settings.postgres,
        "TIDELOG_PREFIX": settings.prefix,
        "TIDELOG_PARTITIONS": str(settings.partitions),
        **{
            f"TIDELOG_RETENTION_{state}": f"{options.retention}s"
            for state in ("SUCCEEDED", "CANCELLED", "DEAD_LETTERED", "QUARANTINED")
        },
        HANDLER_JOURNAL: str(folder / "handlers.jsonl"),
        OBSERVER_JOURNAL: str(folder / "observers.jsonl"),
        **({PIPING: "1"} if pipes else {}),
    }
    limits = ("--concurrency", str(options.slots), "--lease-seconds", "3", "--grace-seconds", "5")
    arguments = {
        "engine": ["engine"],
        "projector": ["projector"],
        "observer": ["observe", "tests.torture.jobs:app"],
        "worker": [
            *(
                "worker",
                "tests.torture.jobs:app",
                "--weights",
                ",".join(f"{queue}=1" for queue in (*QUEUES, *[PIPED] * pipes)),
            ),
            *limits,
        ],
    }
    if options.up:
        arguments["engine"] = ["up", *arguments.pop("worker")[1:], "--no-monitor", "--metrics", "off"]
    roles = {
        name: [
            Role(f"{name}-{n}", of_role, environment | {"TIDELOG_STORE": str(folder / f"store-{n}")}, folder)
            for n in range(2)
        ]
        for name, of_role in arguments.items()
    }
    with_keys = ["worker", "tests.torture.jobs:app", "--weights", f"{encrypted.QUEUE}=1", *limits]
    roles.setdefault("worker", []).append(
        Role("worker-encrypted", with_keys, {**environment, encrypted.SWITCH: "1"}, folder)
    )
    return roles


async def _run_first_job(client: Client, audit: Audit) -> None:
    """Run one job, so that the faults start when all roles have."""
    job = NewJob(Kind.ASYNC.value, {"seconds": 0}, queue=QUEUES[0], key=f"{Kind.ASYNC}.first")
    audit.sent([JobId(job.job_id)])
    await client.enqueue(job, timeout=_FIRST_SECONDS)
    await client.wait(job.job_id, timeout=_FIRST_SECONDS)


@asynccontextmanager
async def _load(
    deployment: Deployment, options: Options, rate: float | None, mix: Mix
) -> AsyncIterator[None]:
    """Enqueue jobs during the block, then wait until all are acknowledged."""
    stop = asyncio.Event()
    async with AsyncExitStack() as stack:
        clients = [
            LoadClient(
                await stack.enter_async_context(Client.open(deployment.log, deployment.settings.topics)),
                f"{'max' if rate is None else ''}{number}",
                options.seed,
                deployment.audit,
                None if rate is None else rate / _CLIENTS,
                mix,
            )
            for number in range(_CLIENTS)
        ]
        callers = []
        if rate is not None:
            callers.append(await stack.enter_async_context(App(deployment.settings).client()))
            app = App(deployment.settings, encryption=encrypted.encryption())
            with_keys = await stack.enter_async_context(app.client())
            share = rate / len(QUEUES)
            clients.append(LoadClient(with_keys, "encrypted", options.seed, deployment.audit, share, mix))
        calls = [call_jobs(client, deployment.audit, stop) for client in callers]
        enqueueing = asyncio.create_task(gather([*(client.run(stop) for client in clients), *calls]))
        try:
            yield
            stop.set()
            _, late = await asyncio.wait([enqueueing], timeout=options.settle_seconds)
            if late:
                raise NotSettled(
                    f"{options.settle_seconds:g} s after the load not all jobs were acknowledged."
                )
            await enqueueing
        finally:
            enqueueing.cancel()
            await asyncio.wait([enqueueing])


async def _measure_half_of_capacity(deployment: Deployment, options: Options) -> float:
    """Half of the jobs per second that can be enqueued, run, projected and observed."""
    audit = deployment.audit
    began, before = time.monotonic(), audit.counts["jobs enqueued"]
    async with _load(deployment, options, None, Mix(batch=40, long=0.0, bursts=0.0)):
        while audit.counts["jobs enqueued"] - before < _MEASURED_JOBS:  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_SECONDS)
    await _settle(deployment, options.settle_seconds)
    await _wait_for_postgres(deployment, options.settle_seconds)
    return (audit.counts["jobs enqueued"] - before) / (time.monotonic() - began) / 2


async def _settle(deployment: Deployment, seconds: float) -> None:
    """Wait until all jobs have ended, and the observer has their events."""
    audit, deadline = deployment.audit, time.monotonic() + seconds
    while not audit.is_settled:
        if time.monotonic() > deadline:
            raise NotSettled(f"{seconds:g} s after the load {audit.unsettled}.")
        await asyncio.sleep(_LOOK_SECONDS)


async def _wait_for_postgres(deployment: Deployment, seconds: float) -> None:
    async with await Projection.connect(deployment.settings.postgres) as projection:
        for partition, last in deployment.audit.ends.items():
            if not await projection.wait_for(partition, last, timeout=seconds):
                position = (await projection.positions()).get(partition)
                raise NotSettled(
                    f"{seconds:g} s after the last event, {last}, Postgres has partition {partition} up to"
                    f" {position}."
                )


def arguments(module: str, description: str | None, seconds: float) -> argparse.ArgumentParser:
    """The arguments of every run."""
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--seconds", type=float, default=seconds, help="of load and faults")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1_000_000_000), help="default: random")
    parser.add_argument("--settle-seconds", type=float, default=120.0, help="for the jobs that are left")
    return parser


def execute(
    title: str,
    options: Options,
    log: str,
    folder: Path,
    monitor: Monitor | None = None,
    server=running_postgres,
) -> Outcome | None:
    """Run it, and print the outcome. None if the run did not settle."""
    console = Console(width=None if sys.stdout.isatty() else 120, markup=False, highlight=False)
    logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it logs a lot while a broker is away
    console.print(f"{title} on {log}, --seed {options.seed}. Logs: {folder}")
    outcome = None
    with ExitStack() as stack:
        broker = None
        if log == "kafka":
            (folder / "broker").mkdir()
            broker = stack.enter_context(running_own_kafka(folder / "broker"))
        postgres = stack.enter_context(server())
        try:
            outcome = asyncio.run(run(options, folder, postgres, broker, say=console.print, monitor=monitor))
        except* NotSettled as errors:
            console.print(*errors.exceptions, sep="\n")
    if outcome is not None:
        console.print(outcome.to_table(f"{title} on {log}, --seed {options.seed}"))
        console.print(*outcome.problems[:_SHOWN], sep="\n")
    return outcome
