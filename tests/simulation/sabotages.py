"""Defects that are put into the product on purpose. If the simulation misses one, it proves too little."""

import asyncio
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from math import inf

from msgspec import structs
from tests.log.memory import MemoryStore
from tests.simulation.ledger import Invariant
from tests.simulation.machine import replaced

from tidelog.client.client import Client
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.exchange import Request
from tidelog.client.sending.sender import Sender
from tidelog.core import changelog
from tidelog.core.decision import Decision
from tidelog.core.rules import dependencies, steps
from tidelog.core.state import checkpoint
from tidelog.core.state.keys import KeyBuckets
from tidelog.core.state.order_lines import OrderLines
from tidelog.core.state.retention import RetainedJobs
from tidelog.core.state.starts import RecentStarts
from tidelog.core.state.timers import Timers
from tidelog.handler.durable import steps as strict_steps
from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.branches import RaceDecision
from tidelog.handler.durable.step_records import StepRecords
from tidelog.handler.durable.steps import StrictSteps
from tidelog.handler.durable.tries import StepOperation
from tidelog.handler.durable.waves import Waves
from tidelog.log.command_headers import CAN_WAIT
from tidelog.roles.engine import intake, processor, takeover
from tidelog.roles.engine.checked_clock import CheckedClock
from tidelog.roles.engine.copies import CopyKeeper
from tidelog.roles.engine.inputs import Inputs
from tidelog.roles.engine.lease_time import LeaseTime
from tidelog.roles.engine.pipeline import Pipeline
from tidelog.roles.engine.replica import Replica
from tidelog.roles.observer.delivery import Deliveries
from tidelog.roles.observer.job_lookup import PartitionJobs
from tidelog.roles.observer.partition import DeliveryPosition, PartitionConsumer
from tidelog.roles.worker import outcomes
from tidelog.roles.worker.driver import extra_jobs
from tidelog.roles.worker.driver.claims import Claims
from tidelog.roles.worker.driver.driver import Driver
from tidelog.roles.worker.engine_clocks import EngineClocks
from tidelog_events.steps import StepKind, StepValue
from tidelog_projections.tables.fold import Changes


@dataclass(frozen=True, slots=True)
class Sabotage:
    """Replaces `target.name` by `function`, which gets the real one and its arguments.

    Attributes:
        found_by: one of these invariants must find it.
    """

    found_by: set[Invariant]
    target: object
    name: str
    function: Callable

    def applied(self):
        real = getattr(self.target, self.name)
        return replaced(self.target, **{self.name: lambda *args, **kw: self.function(real, *args, **kw)})


SABOTAGES = {}


def _sabotage(target, name, found_by):
    def register(function):
        SABOTAGES[function.__name__] = Sabotage(found_by, target, name, function)

    return register


@_sabotage(MemoryStore, "is_newest", {Invariant.AUDIT, Invariant.TAKEOVER})
def no_fence(_real, _store, _fence):
    return True


@_sabotage(takeover, "Term", {Invariant.AUDIT, Invariant.TAKEOVER, Invariant.ORDER})
def zombie_may_commit(real, writer, *fields):
    """An engine that was fenced gets a new epoch, and goes on with its state."""
    append, store = writer.append, writer.connection.store

    async def append_anyway(records, *, timeout):
        if not store.is_newest(writer.fence):
            writer.fence = writer.fence[0], store.open_writer(writer.fence[0])
        await append(records, timeout=timeout)

    writer.append = append_anyway
    return real(writer, *fields)


@_sabotage(Replica, "update", {Invariant.TAKEOVER})
async def stale_store_is_trusted(real, replica, *args):
    """It is not brought up to date."""
    if (await replica.open()).checkpoint is None:
        await real(replica, *args)


@_sabotage(Replica, "_has_tombstones", {Invariant.TAKEOVER})
async def store_older_than_tombstones_is_used(_real, *_):
    return True


@_sabotage(CopyKeeper, "_update", {Invariant.TAKEOVER})
async def copy_skips_entries(real, keeper, partition, held):
    await real(keeper, partition, held)
    store = held.replica.store
    store.write({}, structs.replace(store.checkpoint, offset=store.checkpoint.offset + 3))
    await asyncio.sleep(15)


@_sabotage(checkpoint.DirtyJobs, "_take_due", {Invariant.TAKEOVER})
def checkpoint_skips_an_entry(real, dirty, *args):
    real(dirty, *args)
    return real(dirty, *args)


@_sabotage(PartitionConsumer, "put", {Invariant.AUDIT})
def offset_is_committed_before_delivery(real, consumer, records, read_to):
    real(consumer, records, read_to)
    consumer.progress = DeliveryPosition(read_to)


@_sabotage(steps, "leased_job", {Invariant.AUDIT, Invariant.CONTRACT})
def step_is_recorded_without_the_fence(_real, decision, _worker_id, row):
    return decision.state.jobs.get(row.job_id)


@_sabotage(takeover, "_next_offset", {Invariant.REPLIES})
async def takeover_decides_commands_again(real, log, source, saved, *more):
    return await real(log, source, saved and max(saved - 2, 0), *more)


@_sabotage(intake.Intake, "decide_message", {Invariant.REPLIES})
async def link_overtakes_the_enqueue_of_its_parent(real, self, batch, record, now, _commands_end):
    async def no_commands(_):
        return 0

    await real(self, batch, record, now, no_commands)


@_sabotage(Inputs, "must_wait", {Invariant.ORDER})
async def command_overtakes_a_follow_up(*_):
    return False


@_sabotage(Pipeline, "_place_links", {Invariant.ORDER})
async def follow_up_overtakes_a_command(*_):
    pass


@_sabotage(takeover, "_next_positions", {Invariant.REPLIES})
async def takeover_forgets_the_commands_that_have_overtaken(real, *args):
    return replace(await real(*args), overtaken=None)


@_sabotage(RetainedJobs, "is_needed", {Invariant.CONTRACT})
def parent_is_purged_before_its_child_ends(_real, _retained, job):
    return job.order_position is not None


@_sabotage(RetainedJobs, "keeper_of", {Invariant.CONTRACT})
def failure_keeps_nothing_for_its_repair(_real, _retained, _job):
    return None


@_sabotage(RetainedJobs, "as_keeper", {Invariant.LIVENESS})
def job_is_kept_after_its_failure_is_over(real, retained, job, now):
    return structs.replace(real(retained, job, now), state=None, at=now)


@_sabotage(Changes, "add", {Invariant.PROJECTION})
def projector_drops_an_event(real, changes, event):
    if event.TYPE != "succeeded" or event.attempt == 1:
        real(changes, event)


@_sabotage(PartitionJobs, "apply", {Invariant.LOOKUP})
def observer_misses_an_event_of_a_job(real, jobs, event, offset):
    if event.TYPE != "returned":
        real(jobs, event, offset)


@_sabotage(changelog, "_rebuild_indexes", {Invariant.FUTURE, Invariant.LIVENESS})
def takeover_forgets_lease_timers(real, state):
    real(state)
    for job in state.jobs.values():
        state.lease_timers.set(job.timer_key, None)


@_sabotage(LeaseTime, "commands_decided", {Invariant.FENCE})
def leases_expire_ahead_of_the_log(real, lease_time, _offset):
    real(lease_time, inf)


@_sabotage(Driver, "_end_append", {Invariant.FENCE})
def worker_trusts_an_append_that_is_not_confirmed(real, driver, event, now):
    real(driver, event, now)
    driver._attempts.renew_by_log(event.command_ids, now)  # noqa: SLF001


@_sabotage(dependencies, "_notify_remote_dependent", {Invariant.LIVENESS})
def end_of_a_parent_is_not_sent(_real, *_):
    pass


@_sabotage(changelog, "index_live_job", {Invariant.EXCEPTIONS})
def takeover_forgets_references(_real, *_):
    pass


@_sabotage(takeover, "_next_positions", {Invariant.REPLIES})
async def takeover_decides_a_part_of_an_array_again(real, *args):
    return replace(await real(*args), decided=0)


@_sabotage(processor, "Intake", {Invariant.PROMISES})
def signals_time_out_before_the_backlog_is_decided(real, topics, state, *args):
    state.has_backlog = False
    return real(topics, state, *args)


@_sabotage(outcomes, "add_cursor", {Invariant.PROMISES})
def outcome_lacks_the_cursor(_real, *_):
    pass


@_sabotage(KeyBuckets, "put", {Invariant.FUTURE})
def bucket_of_a_key_is_not_stored(real, buckets, bucket):
    real(buckets, bucket)
    del buckets.changed[bucket.name]


@_sabotage(RecentStarts, "with_start", {Invariant.AUDIT})
def strict_rate_forgets_its_starts(_real, _starts, now, window):
    return RecentStarts.first(now, window)


@_sabotage(changelog, "_rebuild_indexes", {Invariant.FUTURE})
def takeover_forgets_the_end_of_a_pause(real, state):
    real(state)
    state.pause_timers = Timers()


@_sabotage(changelog, "index_timeouts", {Invariant.FUTURE})
def takeover_forgets_the_timeouts_of_handlers(_real, *_):
    pass


@_sabotage(OrderLines, "restore", {Invariant.FUTURE})
def lines_are_restored_in_the_order_of_enqueues(_real, lines, jobs):
    for job in jobs:
        lines.update(job)


@_sabotage(Request, "records", {Invariant.PROMISES})
def repeat_is_sorted_by_command_id(real, request, command_ids):
    return real(request, command_ids if command_ids is request.command_ids else sorted(command_ids))


@_sabotage(Deliveries, "_give_up", {Invariant.AUDIT, Invariant.LIVENESS})
async def stop_drops_an_unwritten_dead_letter(real, *args):
    await real(*args)
    return True


@_sabotage(Client, "signal_job", {Invariant.LIVENESS})
async def first_signal_of_a_job_is_lost(real, client, job_id, *args, **options):
    """A second one would arrive, so this is found only if the simulation sends none."""
    if job_id in vars(client).setdefault("signalled", set()):
        await real(client, job_id, *args, **options)
    vars(client)["signalled"].add(job_id)


@_sabotage(Decision, "cancel_children", {Invariant.CALLS})
def children_of_a_running_caller_are_not_cancelled(real, decision, job, calls):
    """They are cancelled when it has stopped, so all jobs end as they should."""
    if job.lease_owner is None:
        real(decision, job, calls)


@_sabotage(Decision, "tell_caller", {Invariant.CALLS})
def cancelled_child_does_not_tell_its_caller(real, decision, child, caller):
    if child.state != "Cancelled":
        real(decision, child, caller)


@_sabotage(StepOperation, "__init__", {Invariant.REPLAY})
def recorded_step_runs_again(real, step, *args):
    real(step, *args)
    step.records.positions.pop(step.name, None)


@_sabotage(StepOperation, "_as_attempt", {Invariant.REPLAY})
def failed_tries_are_not_counted(real, step):
    return structs.replace(real(step), attempt=1)


@_sabotage(StepOperation, "_encode", {Invariant.REPLAY})
def step_records_the_value_of_another(real, step, value):
    return vars(step.attempt).setdefault("first_value", real(step, value))


@_sabotage(StrictAttempt, "record", {Invariant.REPLAY})
async def step_returns_before_its_commit(real, attempt, name, text, kind=StepKind.STEP, **options):
    asyncio.create_task(real(attempt, name, text, kind, **options))  # noqa: RUF006  the scheduler keeps all tasks
    attempt.records._add(StepValue(name=name, kind=kind, value=text))  # noqa: SLF001


@_sabotage(Waves, "record", {Invariant.REPLAY})
async def records_overtake_each_other(real, waves, *args, **options):
    alone = copy(waves)
    vars(alone).update(_ready={}, _turn=asyncio.Lock())
    await real(alone, *args, **options)


@_sabotage(Dispatcher, "execute_in_order", {Invariant.REPLAY})
async def wave_is_decided_backwards(real, dispatcher, commands, timeout):
    return (await real(dispatcher, commands[::-1], timeout))[::-1]


@_sabotage(StepRecords, "poll", {Invariant.REPLAY})
async def poll_reverses_the_new_records(real, records, drops):
    add = records._add_stored  # noqa: SLF001
    with replaced(records, _add_stored=lambda steps: add(steps[::-1])):
        return await real(records, drops)


@_sabotage(StrictSteps, "gather", {Invariant.REPLAY})
async def gather_reverses_its_results(real, *args):
    return (await real(*args))[::-1]


@_sabotage(RaceDecision, "advance", {Invariant.REPLAY})
async def race_records_a_loser(real, race):
    with replaced(race.fork, branches=race.fork.branches[::-1]):
        await real(race)


@_sabotage(StrictAttempt, "record", {Invariant.CALLS})
async def children_of_losers_are_not_cancelled(real, attempt, name, *args, cancels=(), **options):
    await real(attempt, name, *args, cancels=() if name.startswith("race-") else cancels, **options)


@_sabotage(StrictAttempt, "record", {Invariant.CALLS})
async def timeout_of_a_call_does_not_cancel_its_child(real, attempt, name, *args, cancels=(), **options):
    await real(attempt, name, *args, cancels=() if name.startswith("retry#") else cancels, **options)


@_sabotage(strict_steps, "undo_next", {Invariant.AUDIT})
def undos_do_not_wait_for_children(real, attempt):
    """The worker overlooks the calls of the handler."""
    steps = attempt.records.steps
    attempt.records.steps = {name: step for name, step in steps.items() if not step.child or "undo:" in name}
    return real(attempt)


@_sabotage(EngineClocks, "note_grant", {Invariant.WAITS})
def worker_believes_its_own_clock(*_):
    pass


@_sabotage(CheckedClock, "_compare", {Invariant.WAITS})
def engine_believes_its_own_clock(*_, **__):
    pass


@_sabotage(Claims, "_free_slots_for", {Invariant.SLOTS})
def long_polls_keep_their_slots(*_):
    return []


@_sabotage(Driver, "__init__", {Invariant.AUDIT})
def suspects_run_together(real, driver, *args, **options):
    real(driver, *args, **options)
    driver._may_crash = False  # noqa: SLF001


@_sabotage(Sender, "send", {Invariant.REPLAY})
async def record_goes_ahead_without_a_durable_append(real, sender, what, records, **options):
    await real(sender, what, records, **options | {"is_durable": CAN_WAIT not in records[0].headers})


@_sabotage(steps, "_has_step", {Invariant.AHEAD})
def record_is_stored_without_the_one_that_it_follows(*_):
    return True


@_sabotage(StepRecords, "accept_late", {Invariant.REPLAY, Invariant.LIVENESS})
async def signal_in_a_chain_is_overlooked(*_):
    pass


@_sabotage(extra_jobs.ExtraJobs, "note_end", {Invariant.AUDIT})
def slot_is_reused_before_the_log_has_the_outcome(real, extra, key, outcome, now):
    real(extra, key, outcome, now)
    extra.note_stored([outcome] if outcome else [])


@_sabotage(Pipeline, "_append", {Invariant.EXTRA_JOBS})
async def pause_is_not_held(real, pipeline, records, _not_before, ordered_links):
    await real(pipeline, records, -inf, ordered_links)


@_sabotage(Driver, "take_commands", {Invariant.EXTRA_JOBS})
def slots_of_extra_jobs_are_claimed_again(real, driver):
    with replaced(extra_jobs.ExtraJobs, reserved=0):
        return real(driver)


@_sabotage(extra_jobs, "unstarted", {Invariant.EXTRA_JOBS})
def released_extra_job_counts_as_started(_real, grant):
    return outcomes.returned(grant)
