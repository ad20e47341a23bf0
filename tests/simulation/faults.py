"""Injects the faults of a plan into an installation."""

import asyncio
from functools import partial

from tests.simulation.conditions import Fault
from tests.simulation.installation import TOPICS
from tests.simulation.plan import WEEK
from tests.simulation.scheduler import Fuse

from tidelog.core.changelog import positions_in
from tidelog.log.port import Isolation, NewRecord, TopicPartition

_REBALANCES = 6


async def inject(installation, injection):
    """Start a fault. Returns at once, unless it is a pause of the plan."""
    fault, host, seconds = injection.fault, injection.host, injection.seconds
    conditions = installation.conditions

    def after_steps(blow):
        installation.hosts[host].fuses.append(Fuse(injection.steps, blow))

    match fault:
        case Fault.CRASH:
            after_steps(partial(_crash, installation, host, seconds))
        case Fault.ZOMBIE:
            after_steps(partial(_freeze, installation, host, seconds))
        case Fault.STORE_LOST | Fault.STORE_OLD | Fault.STORE_DAMAGED:
            after_steps(partial(_crash, installation, host, min(seconds, 2.0), fault))
        case Fault.RESTART:
            conditions.occurred.add(fault)
            installation.stop(host)
        case Fault.CLOCK_JUMP | Fault.CLOCK_SKEW:
            conditions.occurred.add(fault)
            installation.hosts[host].clock_offset = seconds
        case Fault.REBALANCES:
            _rebalance_often(installation, seconds)
        case _ if fault in _DELAYS:
            _DELAYS[fault](installation, seconds)
        case Fault.COMMANDS_EXPIRE:
            _freeze_engines_and_expire_commands(installation, seconds)
        case Fault.IDLE:
            conditions.occurred.add(fault)
            await asyncio.sleep(seconds)
        case Fault.QUIET:
            after_steps(partial(_suspend, installation, seconds))
        case _:
            conditions.begin(fault, host, seconds)
            if fault in (Fault.LOG_AWAY, Fault.LOG_SILENT):
                installation.end_sessions(host, seconds)


def cease(installation):
    """No fault begins or lasts from now on. Processes that are down or frozen come back in their time."""
    installation.conditions.end_all()
    for host in installation.hosts.values():
        host.clock_offset = 0.0
        host.fuses.clear()


def clean_log(installation):
    """Apply compaction and retention. Unread links stay: the contract lets jobs hang if they are deleted."""
    store, ledger = installation.network.store, installation.ledger
    has_unread_links = any(
        getattr(positions_in(fold.entries), "links", 0)
        < store.bounds(TopicPartition(TOPICS.links, partition), Isolation.UNCOMMITTED)[1]
        for partition, fold in enumerate(ledger.folds)
    )
    store.set_retention(TOPICS.links, None if has_unread_links else WEEK)
    store.clean()


def kill_engines(installation, seconds):
    installation.conditions.occurred.add(Fault.ENGINES_AWAY)
    for engine in list(installation.engines):
        installation.kill(engine, seconds)


def flood(installation, seconds):
    installation.conditions.occurred.add(Fault.FLOOD)
    for partition in range(installation.setup.partitions):
        installation.network.flood(TopicPartition(TOPICS.commands, partition), seconds)


def delay_messages(installation, seconds):
    installation.conditions.occurred.add(Fault.DELAYED_MESSAGES)
    store, name = installation.network.store, f"frozen-{installation.rng.random()}"
    records = [NewRecord(TOPICS.links, number, None, b"") for number in range(installation.setup.partitions)]
    transaction = store.begin(records, (name, store.open_writer(name)))
    installation.loop.call_later(seconds, store.write_markers, transaction)


_DELAYS = {Fault.ENGINES_AWAY: kill_engines, Fault.FLOOD: flood, Fault.DELAYED_MESSAGES: delay_messages}


def _crash(installation, host, seconds, fault_of_store=None):
    installation.conditions.occurred.add(Fault.CRASH)
    installation.kill(host, seconds)
    if fault_of_store is not None:
        installation.disks.spoil(fault_of_store)


def _freeze(installation, host, seconds):
    installation.conditions.occurred.add(Fault.ZOMBIE)
    installation.processes[host].freeze(installation.scheduler.now + seconds)
    installation.end_sessions(host, seconds)


def _freeze_engines_and_expire_commands(installation, seconds):
    for engine in list(installation.engines):
        _freeze(installation, engine, seconds)
    installation.loop.call_later(installation.rng.uniform(0, 0.1), _expire_commands, installation)


def _expire_commands(installation):
    store = installation.network.store
    commands = [TopicPartition(TOPICS.commands, number) for number in range(installation.setup.partitions)]
    if any(store.bounds(each) != store.bounds(each, Isolation.UNCOMMITTED) for each in commands):
        return  # no transaction stays open for as long as retention takes
    installation.conditions.occurred.add(Fault.COMMANDS_EXPIRE)
    installation.ledger.lose_undecided_commands()
    store.set_retention(TOPICS.commands, 0)
    clean_log(installation)
    store.set_retention(TOPICS.commands, WEEK)


def _rebalance_often(installation, seconds):
    for _ in range(_REBALANCES):
        installation.loop.call_later(installation.rng.uniform(0, seconds), _rebalance, installation)


def _rebalance(installation):
    """A member loses its partitions, or a stranger joins its group for a moment and takes some."""
    if not installation.network.members:
        return
    installation.conditions.occurred.add(Fault.REBALANCES)
    rng, store, loop = installation.rng, installation.network.store, installation.loop
    member = rng.choice(installation.network.members)
    stranger = store.join(*member.group, (loop, lambda: None))
    loop.call_later(rng.random() ** 3, store.leave, *member.group, stranger)
    if rng.random() < 0.5:
        member.expel()


def _suspend(installation, seconds):
    def clean():
        if installation.suspended_seconds > WEEK:
            installation.ledger.lose_undecided_commands()
        clean_log(installation)

    installation.conditions.occurred.add(Fault.QUIET)
    installation.loop.call_at(installation.suspend(seconds) - 1, clean)
