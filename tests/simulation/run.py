"""One run: follow the plan, let the faults cease, wait until all has ended, and check what is left."""

import asyncio
import logging
import time
import traceback
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from pathlib import Path
from random import Random

from tests.simulation import faults, jobs
from tests.simulation.conditions import Fault
from tests.simulation.fence import Fence
from tests.simulation.installation import TOPICS, Installation, queue_names
from tests.simulation.ledger import Invariant
from tests.simulation.load import ACTIONS, ask_partition, tidy_up
from tests.simulation.machine import garbage_at_the_end, replaced, simulated_machine
from tests.simulation.network import Connection
from tests.simulation.plan import Action
from tests.simulation.replays import audit_steps
from tests.simulation.sabotages import SABOTAGES
from tests.simulation.slots import FreeSlots
from tests.simulation.states import (
    Projection,
    differences_from_log,
    differences_in_future,
    has_uncommitted_fields,
    restored_from_log,
)
from tests.torture import audit

from tidelog.core.state.cold import ColdJob
from tidelog.observer.dead_letters import request_redrive
from tidelog.roles.engine import processor
from tidelog.roles.engine.replica import Replica
from tidelog.roles.engine.store import StoreFailed
from tidelog.roles.worker.driver.reports import Reports
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, from_seconds

_SETTLE_SECONDS = 300.0
"""After the last fault, everything must have ended within this time, unless the observer is catching up."""
_CATCH_UP_SECONDS = 60.0
"""The observer is slow on purpose. It is catching up if its backlog shrinks within each such period."""
_CALM_SECONDS = 60.0
"""After this time no process is frozen or down any more, and no request is delayed."""
_MAX_STEPS = 500_000
"""An average run takes some thousand."""


@dataclass(frozen=True, slots=True)
class Result:
    """What a run has shown.

    Attributes:
        violation: the first broken invariant, and how it was broken; None if all hold.
        digest: of all records on the log.
        seconds, suspended: the simulated time, and how much of it all processes were suspended.
        went_ahead: how many records of steps, enqueues and extra jobs did not wait for an engine.
        occurred: the events, changes of state, commands, steps and faults that occurred.
    """

    violation: tuple[Invariant, str] | None
    digest: str
    seconds: float
    suspended: float
    cpu_seconds: float
    takeovers: int
    from_copies: int
    went_ahead: dict[str, int]
    occurred: dict[str, list[str]]


def simulate(plan, sabotage=None, *, trace=None):
    """Run a plan, perhaps with one of `SABOTAGES`. `trace` gets a line for each record and log message."""
    began = time.process_time()
    with (
        # Dead processes complain when they are closed.
        replaced(logging.getLogger("tidelog"), handlers=[logging.NullHandler()]),
        garbage_at_the_end(),
        nullcontext() if sabotage is None else SABOTAGES[sabotage].applied(),
    ):
        fields = _Run(plan, trace).run()
    return Result(**fields, cpu_seconds=time.process_time() - began)


def _progress_of(state):
    """Pending enqueues and remote dependents change without events."""
    return state.sequence, state.next_pending_number, state.pending, state.remote_dependents


class _Run(logging.Handler):
    def __init__(self, plan, trace):
        super().__init__()
        self._plan = plan
        self._trace = trace
        self._installation = installation = Installation(plan)
        self._scheduler, self._ledger = installation.scheduler, installation.ledger
        self._projections = [Projection() for _ in self._ledger.folds]
        self._real_take_over = processor.take_over
        self._takeovers = self._from_copies = 0
        self._owners = {}
        self._rng = Random(plan.seed)  # noqa: S311 - not for cryptography
        self._checked_after = set()
        self._slots = FreeSlots(plan, installation, self._current_states)
        self._fence = Fence(plan, installation, self._slots.drivers)
        installation.network.on_commit = self._on_commit

    def run(self):
        installation, scheduler, ledger = self._installation, self._scheduler, self._ledger
        setup = self._plan.setup
        checkpoint = from_seconds(setup.checkpoint)
        constants = {
            "tidelog.core.state.checkpoint:_INTERVAL": checkpoint,
            "tidelog.core.state.checkpoint:_MAX_INTERVAL": 2 * checkpoint,
            "tidelog.roles.engine.store:_SLICE": setup.store_slice,
            "tidelog.roles.engine.store:_SAVE_BYTES": setup.dirty_bytes // 8 + 1,
            "tidelog.roles.observer.known_jobs:_MEMORY_BYTES": setup.dirty_bytes // 4,
            "tidelog.roles.engine.replica:_SCANNED_BYTES": setup.max_bytes,
            "tidelog.client.sending.exchange:_CHUNK_RECORDS": setup.chunk,
            "tidelog.handler.durable.waves:_MAX_RECORDS": min(setup.chunk, 100),  # it must fit a chunk
            "tidelog.handler.durable.lead:_MAX_RECORDS": min(3 * setup.chunk, 100),
            "tidelog.roles.worker.driver.driver:_MIN_BATCH": min(setup.concurrency * setup.chunk, 100),
            "tidelog.core.rules.signals:_MAX_REACHED": setup.chunk,
            "tidelog.handler.durable.scheduler:_MIN_RECORDS_TO_LINGER": setup.linger,
            "tidelog.handler.durable.scheduler:_PAUSE_SECONDS_PER_RECORD": 0.02 / setup.linger,
            "tidelog.handler.durable.room:_SPARE_PLACES": 1_000 - setup.linger,
            # The two hours for which a suspect without a handler is returned are longer than a run.
            "tidelog.roles.worker.runner.endings:_SUSPECT_RETURNS": 2,
            **{
                f"tidelog.core.state.{name}:MIN_STALE": setup.min_stale
                for name in ("queue", "timers", "turns")
            },
        }
        with (
            simulated_machine(scheduler, installation.disks, installation.rng, constants),
            replaced(processor, take_over=self._take_over),
            replaced(audit, check_steps=audit_steps),
            self._noting_outcomes(),
            ledger.extra_jobs.noting_slots(),
            self._slots.noting_drivers(),
            self._reading_log_messages(),
        ):
            main = installation.loop.create_task(self._follow_plan())
            try:
                scheduler.run(partial(self._is_over, main))
                if main.done():
                    main.result()
            except Exception:  # noqa: BLE001  so that the run is shrunk and printed
                ledger.report(Invariant.EXCEPTIONS, traceback.format_exc())
            if scheduler.steps > _MAX_STEPS:
                ledger.report(Invariant.LIVENESS, f"a process spins: {'; '.join(self._unsettled())}")
            occurred = {**ledger.occurred, "faults": installation.conditions.occurred}
            return {  # now, before the dead processes are closed
                "violation": next(iter(ledger.violations), None),
                "digest": ledger.digest.hexdigest(),
                "seconds": scheduler.now,
                "suspended": installation.suspended_seconds,
                "takeovers": self._takeovers,
                "from_copies": self._from_copies,
                "went_ahead": {
                    "records": ledger.ahead.count,
                    "enqueues": len(ledger.enqueued_ahead),
                    "extra_jobs": ledger.audit.counts["extra jobs"],
                },
                "occurred": {group: sorted(names) for group, names in occurred.items()},
            }

    def _is_over(self, main):
        self._slots.check()
        return self._ledger.violations or main.done() or self._scheduler.steps > _MAX_STEPS

    async def _follow_plan(self):
        installation, at = self._installation, 0.0
        for host in installation.hosts:
            installation.start(host)
        for step in self._plan.steps:
            await installation.sleep(step.at - at)
            at = step.at
            self._note(step)
            if isinstance(step, Action):
                installation.request(ACTIONS[step.name], step.number)
            else:
                await faults.inject(installation, step)
        for second in range(15):  # the last faults meet the last jobs
            if second < 4 or any(host.fuses for host in installation.hosts.values()):
                await installation.sleep(1)
        faults.cease(installation)
        self._note("the faults cease")
        if await self._settle():
            await self._check_the_end()

    async def _settle(self):
        """Wait until nothing is left to do, twice in a row: a purge may follow the last end."""
        installation, began = self._installation, self._scheduler.now
        was_settled = False
        check_at, backlog = began + _SETTLE_SECONDS - _CATCH_UP_SECONDS, inf
        for number in count(-1, -1):
            if not installation.busy:
                is_calm = self._scheduler.now > began + _CALM_SECONDS
                installation.request((is_calm and self._command_for_fenced_engine()) or tidy_up, number)
            if self._ledger.open_letters:
                log = Connection(installation.network, None)
                await request_redrive(log, TOPICS, jobs.OBSERVER, actor="operator", at=wall_clock())
            await asyncio.sleep(0.5 if was_settled else 2)
            self._ledger.run_audit()
            unsettled = list(self._unsettled())
            if was_settled and not unsettled:
                break
            was_settled = not unsettled
            if unsettled and self._scheduler.now > check_at:
                if self._ledger.observer_backlog >= backlog:
                    self._ledger.report(Invariant.LIVENESS, "; ".join(unsettled))
                    return False
                check_at, backlog = self._scheduler.now + _CATCH_UP_SECONDS, self._ledger.observer_backlog
        return True

    def _command_for_fenced_engine(self):
        """An engine that gets a partition back after a freeze learns of the fence only at its next commit.

        That is no fault if it has missed no event, and a command costs only the takeover that is due.
        """
        folds, served = self._ledger.folds, self._current_states()
        queues = queue_names(len(folds), len(folds))
        for engine in self._installation.engines.values():
            for state in engine.states:
                partition = state.partition
                if partition not in served and state.sequence == folds[partition].checker.sequence:
                    return partial(ask_partition, queues[partition])
        return None

    def _unsettled(self):
        installation, ledger = self._installation, self._ledger
        if not ledger.audit.is_settled:
            yield ledger.audit.unsettled
        yield from ledger.calls.unsettled()
        yield from (
            f"{job.record.job_id} has not undone its work" for job in ledger.jobs if job.awaits_repair
        )
        if any(process.frozen_until > self._scheduler.now for process in installation.processes.values()):
            yield "a process is frozen"
        if installation.busy:
            yield f"the client's actions {sorted(installation.busy)} have not ended"
        if ledger.open_letters:
            yield f"the dead letters {sorted(ledger.open_letters)} were not redriven"
        if unanswered := sorted((+ledger.unanswered).keys() - ledger.may_be_lost):
            yield f"the commands {unanswered} have no reply"
        states = self._current_states()
        for partition, fold in enumerate(ledger.folds):
            if (state := states.get(partition)) is None:
                yield f"no engine serves partition {partition}"
            elif left := [*state.pending, *state.remote_dependents, *state.schedules]:
                yield f"partition {partition} still has {left}"
            try:  # a purge may be late by a thousandth of the retention time
                fold.checker.check_after_timers(
                    wall_clock() - SECOND - installation.retention.quarantined // 1_000
                )
            except AssertionError as error:
                yield f"partition {partition}: {error}"

    def _current_states(self):
        """The owners' states that are up to date, by partition. A fenced engine may have decided as much."""
        return {
            state.partition: state
            for engine in self._installation.engines.values()
            for state in engine.states
            if state is self._owners.get(state.partition)
            and state.sequence == self._ledger.folds[state.partition].checker.sequence
        }

    async def _check_the_end(self):
        """Check all jobs and the engines' states. Then take over with each store that is left on a disk."""
        installation = self._installation
        for state in self._current_states().values():
            self._check_state(state)
        self._ledger.finish_audit()
        for host in installation.hosts:
            installation.kill(host, jobs.NEVER)
        log, partitions = Connection(installation.network, None), installation.setup.partitions
        for folder in dict.fromkeys(path.parent for path in map(Path, installation.disks.folders)):
            for partition in range(partitions):
                with suppress(StoreFailed):  # it is damaged, and an engine would start again without it
                    replica = Replica(log, TOPICS, partition, folder)
                    term = await self._take_over(
                        log, TOPICS, partition, partitions, installation.retention, replica
                    )
                    await term.close()

    async def _take_over(self, *args):
        has_copy = args[-1].store is not None and args[-1].store.checkpoint is not None
        term = await self._real_take_over(*args)
        if self._installation.network.store.is_newest(term.writer.fence):  # or it can never commit
            self._takeovers += 1
            self._fence.note_takeover()
            self._from_copies += has_copy
            state = term.state
            previous, self._owners[state.partition] = self._owners.get(state.partition), state
            self._note(f"has taken over partition {state.partition} at {term.positions}")
            self._ledger.note_backlog(state.partition)
            self._ledger.occurred["size"].update(["takeover during a cascade"] if state.cascades else [])
            self._check_state(state)
            # The last owner may have decided more than it has committed, and a damaged store may have cut
            # one of its decisions short.
            is_whole = Fault.STORE_DAMAGED not in self._installation.conditions.occurred
            is_level = previous is not None and is_whole and _progress_of(previous) == _progress_of(state)
            if is_level and not has_uncommitted_fields(previous, self._ledger.folds[state.partition]):
                self._check_future(state, previous)
        return term

    def _rehearse_takeover(self, partition, events):
        """Restore a state after some transactions, mostly after a kind of event that is new in this run.

        Real takeovers are too rare to meet each short-lived timer, line or bucket.
        """
        state, fold = self._owners[partition], self._ledger.folds[partition]
        types = {event.TYPE for event in events}
        if state.cascades:
            types.add("cut cascade")
            self._ledger.occurred["size"].add("cut cascade")
        if any(type(job) is ColdJob for job in state.jobs.values()):
            self._ledger.occurred["size"].add("cold job")
        if (
            self._rng.random() < (0.01 if types <= self._checked_after else 0.25)
            and state.sequence == fold.checker.sequence
            and not any(table.changed for table in state.tables)
        ):
            self._checked_after |= types
            self._check_future(restored_from_log(state, fold), state)

    def _check_future(self, restored, living):
        ledger = self._ledger
        if not ledger.violations:
            ledger.report(
                Invariant.FUTURE, *differences_in_future(restored, living, ledger.folds[living.partition])
            )

    def _check_state(self, state):
        ledger = self._ledger
        fold, projection = ledger.folds[state.partition], self._projections[state.partition]
        try:
            fold.checker.check_between_decisions()
        except AssertionError as error:
            ledger.report_assertion(Invariant.CONTRACT, f"partition {state.partition}", error)
        with replaced(self._installation.disks, is_inspected=True):
            ledger.report(Invariant.TAKEOVER, *differences_from_log(state, fold))
            if not ledger.violations:
                projection.apply(fold.events)
                ledger.report(Invariant.PROJECTION, *projection.differences_from(state, fold.checker.jobs))

    def _on_commit(self, records):
        if self._trace is not None:
            for topic, partition, key, value, *_ in records:
                self._note(f"{topic}[{partition}] {(key or b'').decode()} {value and value.decode()}")
        self._fence.note_clocks()
        self._ledger.take(records)
        if events := [record for record in records if record.topic == TOPICS.transitions]:
            partition = events[0].partition
            if not self._ledger.violations:
                committed = self._ledger.folds[partition].events[-len(events) :]
                self._fence.check(committed)
                self._rehearse_takeover(partition, committed)
        if self._installation.conditions.seconds_left(Fault.COMPACTION, None):
            faults.clean_log(self._installation)

    def _note(self, what):
        if self._trace is not None:
            process = self._scheduler.process
            self._trace(f"{self._scheduler.now:11.5f} {process.host.name:10} {what}")

    def _noting_outcomes(self):
        """The log shows an outcome only later, and a handler that hangs may save a cursor in between."""
        real_add = Reports.add

        def add(reports, outcome, *args, **kwargs):
            self._ledger.cursors.reported(outcome)
            return real_add(reports, outcome, *args, **kwargs)

        return replaced(Reports, add=add)

    @contextmanager
    def _reading_log_messages(self):
        """The product's messages come to `emit`. Without a trace, only its errors are created."""
        logger = logging.getLogger("tidelog")
        level = logger.level
        logger.setLevel(logging.ERROR if self._trace is None else logging.INFO)
        try:
            with replaced(logger, handlers=[self], propagate=False):
                yield
        finally:
            logger.setLevel(level)

    def emit(self, record):
        self._note(f"{record.levelname} {record.getMessage()}")
        if record.exc_info and record.name != "tidelog.worker":  # that logs the exceptions of handlers
            self._ledger.report(Invariant.EXCEPTIONS, "".join(traceback.format_exception(*record.exc_info)))
