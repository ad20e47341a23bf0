"""Outages of three Kafka brokers and of a Postgres primary with a standby, under load and with the audit.

Then the host of each role vanishes, if this user may create network namespaces.

    python -m tests.torture.outages --log kafka --only "silence broker"

Prints the seconds without progress for each outage. Exits with 0 if jobs always continued in time and no rule
was broken. The logs of all processes stay in the folder that it prints.
"""

import argparse
import asyncio
import os
import re
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from uuid import uuid4

import asyncpg
from aiokafka import AIOKafkaProducer
from rich.console import Console
from tests.providers.hosts import NETWORK, Host, own_network
from tests.providers.kafka import running_own_kafka
from tests.providers.kafka_cluster import SIZE, Cluster, running_cluster
from tests.providers.kafka_jars import jars
from tests.providers.postgres_pair import Pair, running_pair, running_server
from tests.providers.programs import Missing
from tests.torture.load import Mix
from tests.torture.progress import Progress, measuring_progress
from tests.torture.run import Deployment, NotSettled, Options, run_audited

from tidelog.log.address import open_log
from tidelog.log.port import Log, LogError, LogUnavailable, TopicPartition, TopicSpec
from tidelog.util.clock import gather

_KAFKA_BOUND: Final = 30.0
"""Seconds after Kafka has elected other leaders."""
_POSTGRES_BOUND: Final = 15.0
"""Seconds after the address points to the new primary."""
_HOST_BOUND: Final = 30.0
"""Seconds after a host has vanished, or a process has frozen."""
_CATCH_SECONDS: Final = 5.0
_ROLES: Final = ("projector", "engine", "worker", "observer")
_SESSIONS: Final = "SELECT count(*) FROM pg_stat_activity WHERE host(client_addr) = $1"
_WRITING: Final = f"{_SESSIONS} AND backend_xid IS NOT NULL AND wait_event_type = 'Client'"
_STALE_NAME_SECONDS: Final = 5.0
_OPEN_SECONDS: Final = 30.0
"""Longer than the leases, and than every timeout of Tidelog's own transactions."""
_MARGIN_SECONDS: Final = 5.0
_SETTLE_SECONDS: Final = 120.0
_NEW_CLIENTS: Final = 12
_JOBS_PER_SECOND: Final = 10.0
_WARNING: Final = re.compile(r"^\S+ (?:WARNING|ERROR) (?!.*torture-\d/)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Outage:
    """A failure of one server or host, or a neighbour that blocks the log.

    Attributes:
        bound: the most seconds without progress after the service has recovered.
        happening: is entered when the service has recovered without the server. Its end brings that back.
    """

    name: str
    bound: float
    happening: Callable[[Deployment], AbstractAsyncContextManager[None]]


def kafka_outages(cluster: Cluster) -> Iterator[Outage]:
    """Each broker goes silent in turn, since they differ in what they lead and coordinate."""

    @asynccontextmanager
    async def happening(
        node: int, begin: Callable[[], None], end: Callable[[], None], _: Deployment
    ) -> AsyncIterator[None]:
        await cluster.until_whole()
        await asyncio.gather(asyncio.to_thread(begin), cluster.until_replaced(node))
        yield
        await asyncio.to_thread(end)
        await cluster.until_whole()

    @asynccontextmanager
    async def failed_disk(node: int, _: Deployment) -> AsyncIterator[None]:
        await cluster.until_whole()
        await cluster.fail_disk(node)
        yield
        await asyncio.to_thread(cluster.repair_disk, node)
        await cluster.until_whole()

    @asynccontextmanager
    async def open_transaction(_: Deployment) -> AsyncIterator[None]:
        """A stream processor writes to each partition of `commands`, hangs, and finally aborts."""
        async with AIOKafkaProducer(bootstrap_servers=cluster.address, transactional_id="neighbour") as other:
            topics = (await other.client.fetch_all_metadata()).topics()
            (commands,) = [topic for topic in topics if topic.endswith(".commands")]
            await other.begin_transaction()
            for partition in await other.partitions_for(commands):
                await other.send_and_wait(commands, b"never committed", partition=partition)
            await asyncio.sleep(_OPEN_SECONDS)
            await other.abort_transaction()
        yield

    first, second, _ = cluster.brokers
    for name, node, begin, end in (
        *(("silence", node, broker.pause, broker.resume) for node, broker in enumerate(cluster.brokers)),
        ("kill", 0, first.kill, first.start),
        ("shut down", 1, second.shut_down, second.start),
    ):
        yield Outage(f"{name} broker {node}", _KAFKA_BOUND, partial(happening, node, begin, end))
    yield Outage("failed disk", _KAFKA_BOUND, partial(failed_disk, 2))
    yield Outage("open transaction", _KAFKA_BOUND, open_transaction)


def postgres_outages(pair: Pair) -> Iterator[Outage]:
    """The standby is synchronous, because a failover to another may lose commits."""

    @asynccontextmanager
    async def switch_over(_: Deployment) -> AsyncIterator[None]:
        await asyncio.to_thread(pair.switch_over)
        await asyncio.sleep(_STALE_NAME_SECONDS)
        pair.point_to_primary()
        yield

    @asynccontextmanager
    async def fail_over(_: Deployment, *, is_silent: bool) -> AsyncIterator[None]:
        await asyncio.to_thread(pair.primary.pause if is_silent else pair.primary.kill)
        await asyncio.sleep(_STALE_NAME_SECONDS)
        await asyncio.to_thread(pair.fail_over)
        for statement in ("ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()"):
            await asyncio.to_thread(pair.primary.sql, statement)
        pair.point_to_primary()
        yield
        await asyncio.to_thread(pair.replace_standby)
        await asyncio.to_thread(pair.make_synchronous)

    yield Outage("switch over postgres", _POSTGRES_BOUND, switch_over)
    yield Outage("kill postgres", _POSTGRES_BOUND, partial(fail_over, is_silent=False))
    yield Outage("silence postgres", _POSTGRES_BOUND, partial(fail_over, is_silent=True))


def host_outages() -> Iterator[Outage]:
    """One of the two processes of each role goes silent, if possible while it has a lock in Postgres."""

    @asynccontextmanager
    async def happening(name: str, deployment: Deployment, *, vanishes: bool) -> AsyncIterator[None]:
        (role,) = [role for role in deployment.roles if role.name == f"{name}-0"]
        pid, host = role.pid, role.host
        assert pid is not None
        assert host is not None
        database = await asyncpg.connect(deployment.settings.postgres)
        try:
            # Only a projector is often between two statements of a transaction.
            deadline = time.monotonic() + (_SETTLE_SECONDS if name == "projector" else _CATCH_SECONDS)
            while True:
                os.kill(pid, signal.SIGSTOP)
                await asyncio.sleep(0.02)  # for the statement that the server is running
                if await database.fetchval(_WRITING, host.address):
                    break
                if time.monotonic() > deadline:
                    assert name != "projector", "the projector never had a lock"
                    break
                os.kill(pid, signal.SIGCONT)
                await asyncio.sleep(0.01)
            if vanishes:
                host.disconnect()
            yield
            if vanishes:
                left = await database.fetchval(_SESSIONS, host.address)
                if left:
                    deployment.audit.problems.append(f"Postgres still has {left} sessions of {role.name}")
                await role.kill(0.0)
                host.connect()
            else:
                os.kill(pid, signal.SIGCONT)
        finally:
            await database.close()

    yield Outage("frozen projector", _HOST_BOUND, partial(happening, "projector", vanishes=False))
    for name in _ROLES:
        yield Outage(f"vanished {name}", _HOST_BOUND, partial(happening, name, vanishes=True))


class Outages:
    """Lets outages happen one after the other, and prints a line for each.

    Attributes:
        problems: the bounds that were exceeded, and the clients that failed.
    """

    def __init__(self, outages: Sequence[Outage], say: Callable[[str], None]) -> None:
        self.problems: list[str] = []
        self._outages = outages
        self._say = say

    async def __call__(self, deployment: Deployment) -> Mapping[str, int]:
        async with measuring_progress(deployment, _SETTLE_SECONDS) as progress:
            await progress.until_next(_SETTLE_SECONDS)
            await _use(deployment.log, deployment)  # so that it has connections to lose
            for outage in self._outages:
                await self._measure(outage, deployment, progress)
        return {outage.name: 1 for outage in self._outages}

    async def _measure(self, outage: Outage, deployment: Deployment, progress: Progress) -> None:
        began, warnings_before = time.monotonic(), _count_warnings(deployment)
        async with outage.happening(deployment):
            recovered = time.monotonic()
            await asyncio.sleep(outage.bound + _MARGIN_SECONDS)
            await progress.until_next(_SETTLE_SECONDS)
            total, after = progress.longest_pause(began), progress.longest_pause(recovered)
            try:
                await _check_clients(deployment, is_broker_away="broker" in outage.name)
            except (LogError, AssertionError) as error:
                self.problems.append(f"{outage.name}: {error}")
            returning = time.monotonic()
        await progress.until_next(_SETTLE_SECONDS)
        on_return = progress.longest_pause(returning)
        warnings = max(count - warnings_before[name] for name, count in _count_warnings(deployment).items())
        self._say(
            f"{outage.name}: {total:.1f} s without progress. The service recovered after"
            f" {recovered - began:.1f} s, jobs {after:.1f} s later; {on_return:.1f} s on its return."
            f" At most {warnings} warnings of a process; load average {os.getloadavg()[0]:.0f}."
        )
        if max(after, on_return) > outage.bound:
            self.problems.append(f"{outage.name}: jobs did not continue within {outage.bound:g} s")


async def _check_clients(deployment: Deployment, *, is_broker_away: bool) -> None:
    """An old connection to the log and new ones must work while the server is away."""

    async def use_new_connection() -> None:
        async with await open_log(deployment.settings.log) as log:
            await log.producer()
            await _use(log, deployment)

    await gather([_use(deployment.log, deployment), *(use_new_connection() for _ in range(_NEW_CLIENTS))])
    if is_broker_away:
        name = f"topic-{uuid4().hex}"
        # Brokers forward this to the controller. If that was the silent one, they wait 30 s for it.
        async with asyncio.timeout(_SETTLE_SECONDS):
            while not await deployment.log.describe_topics([name]):
                with suppress(LogUnavailable):
                    await deployment.log.create_topics([TopicSpec(name, 1)])
        replicas = (await deployment.log.describe_topics([name]))[name].replicas
        assert (replicas.factor, replicas.min_insync) == (SIZE, SIZE - 1), f"a new topic has {replicas}"


async def _use(log: Log, deployment: Deployment) -> None:
    topics = deployment.settings.topics
    await log.groups(topics.prefix)
    for partition in range(await log.partitions(topics.transitions)):
        await log.end_offset(TopicPartition(topics.transitions, partition))


def _count_warnings(deployment: Deployment) -> dict[str, int]:
    """The warnings and errors of each process, except those about a single job."""
    logs = {role.name: role.log_file.read_text(errors="replace") for role in deployment.roles}
    return {name: len(_WARNING.findall(text)) for name, text in logs.items()}


@dataclass(frozen=True, slots=True)
class Stage:
    """The addresses of the servers, the hosts of some processes, and what can happen to them."""

    postgres: str
    kafka: str | None
    hosts: Mapping[str, Host]
    outages: Sequence[Outage]


def failing_servers(stack: ExitStack, log: str, folder: Path) -> Stage:
    pair = stack.enter_context(running_pair())
    pair.make_synchronous()
    cluster = stack.enter_context(running_cluster(folder)) if log == "kafka" else None
    outages = [*(kafka_outages(cluster) if cluster else ()), *postgres_outages(pair)]
    return Stage(pair.dsn, cluster and cluster.address, {}, outages)


def failing_hosts(stack: ExitStack, log: str, folder: Path) -> Stage:
    if log == "kafka":
        jars()  # while there is a network
    stack.enter_context(own_network())
    server = stack.enter_context(running_server())
    with (server.data / "pg_hba.conf").open("a") as file:
        file.write(f"host all all {NETWORK} trust\n")
    server.sql("SELECT pg_reload_conf()")
    (folder / "broker").mkdir()
    broker = stack.enter_context(running_own_kafka(folder / "broker")) if log == "kafka" else None
    hosts = {f"{name}-0": stack.enter_context(closing(Host(number))) for number, name in enumerate(_ROLES)}
    return Stage(server.dsn, broker and broker.address, hosts, list(host_outages()))


def run_outages(
    log: str,
    set_up: Callable[[ExitStack, str, Path], Stage],
    only: Sequence[str],
    seed: int,
    console: Console,
) -> list[str]:
    """Run the outages with the log in Kafka or Postgres, and return what went wrong."""
    folder = Path(tempfile.mkdtemp(prefix="tidelog-outages-"))
    console.print(f"Outages with the log in {log}, --seed {seed}. Logs: {folder}")
    with ExitStack() as stack:
        try:
            stage = set_up(stack, log, folder)
        except Missing as error:
            if only or set_up is not failing_hosts:
                return [str(error)]
            console.print(f"The outages of hosts are skipped. {error}")
            return []
        chosen = [each for each in stage.outages if not only or any(words in each.name for words in only)]
        if not chosen:
            names = (outage.name for outage in (*stage.outages, *host_outages()))
            return [f"--only matches none of: {', '.join(names)}"]
        outages = Outages(chosen, console.print)
        options = Options(
            seed,
            0.0,
            settle_seconds=_SETTLE_SECONDS,
            rate=_JOBS_PER_SECOND,
            mix=Mix(long=0.05, bursts=0.0),
            repacks=True,
            hosts=stage.hosts,
        )
        try:
            running = run_audited(options, folder, stage.postgres, stage.kafka, outages, say=console.print)
            outcome = asyncio.run(running)
            console.print(outcome.to_table(f"Outages with the log in {log}"))
            outages.problems += [
                *outcome.problems,
                *(f"{name} has ended by itself" for name in outcome.exits),
            ]
        except* NotSettled as errors:
            outages.problems += map(str, errors.exceptions)
    return outages.problems


def main() -> int:
    """Run it from the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.torture.outages", description=__doc__)
    parser.add_argument("--log", choices=("kafka", "postgres"), help="default: both")
    parser.add_argument("--only", action="append", default=[], help="outages with these words in their names")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1_000_000_000), help="default: random")
    given = parser.parse_args()
    sys.setswitchinterval(0.0005)  # threads of this process forward every request to Postgres
    console = Console(markup=False, highlight=False, soft_wrap=True)
    of_hosts = [words for words in given.only if any(words in outage.name for outage in host_outages())]
    of_servers = [words for words in given.only if words not in of_hosts]
    problems = [
        f"log in {log}: {problem}"
        for log in ([given.log] if given.log else ["kafka", "postgres"])
        for set_up, only in ((failing_servers, of_servers), (failing_hosts, of_hosts))
        if only or not given.only
        for problem in run_outages(log, set_up, only, given.seed, console)
    ]
    console.print(*problems or ["Jobs always continued in time, and no rule was broken."], sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
