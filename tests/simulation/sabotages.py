"""Defects that are put into the product on purpose. If the simulation misses one, it proves too little."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tests.memory_log import MemoryStore
from tests.simulation.conditions import Fault
from tests.simulation.ledger import Invariant
from tests.simulation.machine import replaced
from tests.simulation.plan import Action

from tidelog.core import changelog, checkpoint, dependencies, steps
from tidelog.core.retention import RetainedJobs
from tidelog.engine import intake, takeover
from tidelog.observer.job_lookup import PartitionJobs
from tidelog.observer.partition import DeliveryPosition, PartitionConsumer
from tidelog_projections.tables.fold import Changes


@dataclass(frozen=True, slots=True)
class Sabotage:
    """Replaces `target.name` by `function`, which gets the real one and its arguments.

    Attributes:
        found_by: one of these invariants must find it.
        needs: sets of what a plan may have: actions, faults, faults of a role, and features of its setup. The
            tests skip plans that have nothing of a set.
    """

    found_by: set[Invariant]
    needs: tuple[set, ...]
    target: object
    name: str
    function: Callable

    def may_show_in(self, plan):
        names = {step.name if isinstance(step, Action) else step.fault for step in plan.steps}
        names |= {(step.fault, step.host.partition("-")[0]) for step in plan.injections if step.host}
        setup = plan.setup
        features = {
            "markers": setup.has_markers,
            "standby": setup.engines > 1,
            "early purges": setup.retention < 2,
        }
        names |= {name for name, is_there in features.items() if is_there}
        return not any(map(names.isdisjoint, self.needs))

    def applied(self):
        real = getattr(self.target, self.name)
        return replaced(self.target, **{self.name: lambda *args, **kw: self.function(real, *args, **kw)})


SABOTAGES = {}
_FAMILIES = {"family", "failing_family"}
_ZOMBIE = {(Fault.ZOMBIE, "engine")}
_TAKEOVER = {(Fault.CRASH, "engine")}


def _sabotage(target, name, found_by, *needs):
    def register(function):
        SABOTAGES[function.__name__] = Sabotage(found_by, needs, target, name, function)

    return register


@_sabotage(MemoryStore, "is_newest", {Invariant.AUDIT, Invariant.TAKEOVER}, _ZOMBIE, {"standby"})
def no_fence(_real, _store, _fence):
    return True


@_sabotage(takeover, "Term", {Invariant.AUDIT, Invariant.TAKEOVER}, _ZOMBIE, {"standby"})
def zombie_may_commit(real, writer, *fields):
    """An engine that was fenced gets a new epoch, and goes on with its state."""
    append, store = writer.append, writer.connection.store

    async def append_anyway(records, *, timeout):
        if not store.is_newest(writer.fence):
            writer.fence = writer.fence[0], store.open_writer(writer.fence[0])
        await append(records, timeout=timeout)

    writer.append = append_anyway
    return real(writer, *fields)


@_sabotage(takeover, "_update", {Invariant.TAKEOVER}, {Fault.STORE_OLD, Fault.CRASH})
async def stale_store_is_trusted(real, store, *args):
    """It is not brought up to date."""
    if store.checkpoint is None:
        await real(store, *args)


@_sabotage(takeover, "is_usable", {Invariant.TAKEOVER}, {Fault.QUIET}, {"early purges"}, _TAKEOVER)
def store_older_than_tombstones_is_used(_real, *_):
    return True


@_sabotage(checkpoint.DirtyJobs, "_take_due", {Invariant.TAKEOVER})
def checkpoint_skips_an_entry(real, dirty, *args):
    real(dirty, *args)
    return real(dirty, *args)


@_sabotage(PartitionConsumer, "put", {Invariant.AUDIT}, {(Fault.CRASH, "observer")})
def offset_is_committed_before_delivery(real, consumer, records, read_to):
    real(consumer, records, read_to)
    consumer.progress = DeliveryPosition(read_to)


@_sabotage(
    steps, "leased_job", {Invariant.AUDIT, Invariant.CONTRACT}, {"job_with_steps"}, {(Fault.ZOMBIE, "worker")}
)
def step_is_recorded_without_the_fence(_real, decision, _worker_id, row):
    return decision.state.jobs.get(row.job_id)


@_sabotage(takeover, "_next_offset", {Invariant.REPLIES}, _TAKEOVER)
async def takeover_decides_commands_again(real, log, source, saved, advice):
    return await real(log, source, saved and max(saved - 2, 0), advice)


@_sabotage(intake.Intake, "decide_message", {Invariant.REPLIES}, {"family"}, {"markers"})
def link_overtakes_the_enqueue_of_its_parent(real, self, batch, record, now, _commands_end):
    real(self, batch, record, now, 0)


@_sabotage(RetainedJobs, "is_needed", {Invariant.CONTRACT}, _FAMILIES)
def parent_is_purged_before_its_child_ends(_real, _retained, job):
    return job.order_position is not None


@_sabotage(Changes, "add", {Invariant.PROJECTION})
def projector_drops_an_event(real, changes, event):
    if event.TYPE != "succeeded" or event.attempt == 1:
        real(changes, event)


@_sabotage(PartitionJobs, "apply", {Invariant.LOOKUP})
def observer_misses_an_event_of_a_job(real, jobs, event, offset):
    if event.TYPE != "returned":
        real(jobs, event, offset)


@_sabotage(changelog, "_rebuild_indexes", {Invariant.LIVENESS}, _TAKEOVER)
def takeover_forgets_lease_timers(real, state):
    real(state)
    for job in state.jobs.values():
        state.lease_timers.set(job.timer_key, None)


@_sabotage(dependencies, "_notify_remote_dependents", {Invariant.LIVENESS}, _FAMILIES)
def end_of_a_parent_is_not_sent(_real, *_):
    pass


@_sabotage(changelog, "index_live_job", {Invariant.EXCEPTIONS}, _FAMILIES, _TAKEOVER)
def takeover_forgets_references(_real, *_):
    pass
