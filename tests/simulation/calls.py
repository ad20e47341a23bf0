"""Checks that each side of a call learns what the other has done, as soon as the message is delivered."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

import orjson
from tests.simulation.replays import is_programmed, is_race
from tests.torture.undos import begins_undos, unfinished_calls

from tidelog.core.changelog import positions_in
from tidelog_events.identity import partition_of, queue_of
from tidelog_events.states import JobState
from tidelog_events.transitions import (
    Cancelled,
    CancelRequested,
    JobTransition,
    PurgeRequested,
    Requeued,
    StepRecorded,
)


@dataclass(slots=True)
class _Debt:
    """What must have held at some moment, before a partition has decided its `links` up to an offset.

    Attributes:
        is_void: whether there is nothing to do. That counts only at the offset: a child may be on its way.
    """

    problem: str
    partition: int
    offset: int
    is_paid: Callable[[], bool]
    is_void: Callable[[], bool] = lambda: False


class CallMessages:
    """Follows the events of all partitions, in the order of their commits.

    Args:
        folds: the ledger's.
        links_end: gives the end offset of a partition of `links`.
    """

    def __init__(self, folds, links_end):
        self._folds, self._links_end = folds, links_end
        self._debts = []
        self._open = {}
        self._abandoned = set()
        self._given_up = set()
        self._created = set()
        self._outputs = defaultdict(list)

    def check(self, event, job):
        """`job` is as the event has left it."""
        record, was_open = job.record, self._open.get(job.key, {})
        is_open = self._open[job.key] = job.steps.open_calls
        has_ended = isinstance(event, JobTransition) and event.state.is_terminal
        has_deadline = record.deadline is not None
        is_request = isinstance(event, CancelRequested) and not event.undo
        stops = (
            is_request
            or begins_undos(event)
            or (
                has_ended
                and event.state is not JobState.SUCCEEDED
                and (has_deadline or event.state == "Cancelled")
            )
        )
        for name, child in was_open.items():
            has_lost = is_race(event) and name in orjson.loads(bytes(event.value))["cancelled"]
            if stops or has_lost or (isinstance(event, Requeued) and is_open.get(name) != child):
                self._owe_cancellation(job, name, child.job_id)
            elif isinstance(event, StepRecorded) and event.name == f"retry#{job.steps.tries[name][0]}:{name}":
                if event.worker_id is None:  # the call has timed out, and the next attempt cancels the child
                    self._abandoned.add((event.job_id, name, child.job_id))
                else:
                    self._owe_cancellation(job, name, child.job_id)
        if begins_undos(event):
            self._given_up.add(job.key)
        if isinstance(event, StepRecorded) and event.kind == "Output":
            self._outputs[event.job_id, event.name].append(orjson.loads(bytes(event.value)))
        if isinstance(event, StepRecorded) and event.name.startswith("call#1:") and not is_programmed(event):
            yield from _check_order(job, event.name.removeprefix("call#1:"))
        if getattr(event, "error", "").startswith("tidelog.InvalidStep") and not _may_be_refused(
            job, event, self._created
        ):
            yield f"{event.job_id} was refused a valid step: {event.error}"
        if (caller := record.caller) is not None:
            self._created.add((caller.job_id, caller.began))
            if isinstance(event, Cancelled | PurgeRequested) if job.steps.is_undoing else has_ended:
                self._owe_end(record, event)
            is_stopped = getattr(event, "terminal_cause", None) == f"caller-ended:{caller.job_id}" or (
                is_request and event.automatic
            )
            is_abandoned = (caller.job_id, caller.name, event.job_id) in self._abandoned
            if is_stopped and not (is_abandoned or self._is_given_up(record)):
                yield f"{event.job_id} was cancelled, although its caller may still need it"
        self._debts = [debt for debt in self._debts if not debt.is_paid()]

    def check_output(self, ctx, name, output):
        """A handler has got this from `ctx.call`."""
        if output not in self._outputs[ctx.job_id, name]:
            yield f"{ctx.job_id} got {output!r} from the call {name}, which the log does not have"

    def check_delivered(self):
        """A transaction has ended."""
        for debt in list(self._debts):
            positions = positions_in(self._folds[debt.partition].entries)
            if positions is not None and positions.links >= debt.offset:
                self._debts.remove(debt)
                if not (debt.is_paid() or debt.is_void()):
                    yield debt.problem

    def unsettled(self):
        """What is missing, once all jobs have ended. Even a dead letter gets the ends of its calls."""
        for fold in self._folds:
            for job in fold.checker.jobs.values():
                if not _is_final(job) and job.steps.open_calls:
                    yield f"the calls {sorted(job.steps.open_calls)} of {job.record.job_id} have not ended"

    def _is_given_up(self, record):
        """Whether a job above this one undoes, and no output or point of no return is between them."""
        caller = record.caller
        job = caller and self._find(caller.job_id)
        if not job or job.key != (caller.job_id, caller.sequence):
            return bool(caller) and (caller.job_id, caller.sequence) in self._given_up
        is_unfinished = any(step.child.began == caller.began for step in unfinished_calls(job.steps.steps))
        return is_unfinished and (job.steps.is_undoing or self._is_given_up(job.record))

    def _owe_end(self, record, end):
        caller = record.caller

        def is_paid():
            job = self._find(caller.job_id)
            if job is None or job.key != (caller.job_id, caller.sequence) or _is_final(job):
                return True
            _, child = job.steps.tries.get(caller.name, (0, None))
            if child is None or child.began != caller.began:
                return True
            if end.state is JobState.SUCCEEDED:
                return any(step.name == caller.name for step in job.steps.steps)
            if job.steps.is_undoing and end.state is not JobState.CANCELLED and self._is_given_up(record):
                return True  # it gives the dead letter up, and waits for its next end
            return caller.name not in job.steps.open_calls

        partition = self._partition_of(caller.job_id)
        is_at_once = partition == end.partition and not self._folds[partition].checker.cuts_cascades
        offset = 0 if is_at_once else self._links_end(partition)
        problem = f"{caller.job_id} has not recorded that its child {end.job_id} is {end.state}"
        self._debts.append(_Debt(problem, partition, offset, is_paid))

    def _owe_cancellation(self, job, name, child_id):
        def child():
            found = self._find(child_id)
            caller = found and found.record.caller
            is_own = caller and (caller.job_id, caller.sequence, caller.name) == (*job.key, name)
            return found.record if is_own else None

        def is_paid():
            return (record := child()) is not None and (record.state.is_terminal or record.cancel_requested)

        def is_void():
            """A later try may have created the child that the message did not find."""
            return child() is None or any(
                step.kind == "Call" and step.child.job_id == child_id and step.sequence > sequence
                for step in job.steps.steps
            )

        sequence, partition = job.record.sequence, self._partition_of(child_id)
        self._abandoned.add((job.record.job_id, name, child_id))
        problem = f"{child_id} was not asked to stop, although its caller no longer waits for it"
        self._debts.append(_Debt(problem, partition, self._links_end(partition), is_paid, is_void))

    def _partition_of(self, job_id):
        return partition_of(queue_of(job_id), len(self._folds))

    def _find(self, job_id):
        return self._folds[self._partition_of(job_id)].checker.jobs.get(job_id)


def _check_order(job, name):
    """Children with the same order key begin in the order of the calls, which is that of their names."""
    children = orjson.loads(bytes(job.record.payload))["calls"]["children"]
    lines = {each: (options["queue"], options.get("order_key")) for each, (_, options) in children.items()}
    for other in job.steps.tries:
        if other > name and lines[name][1] is not None and lines[other] == lines[name]:
            yield f"the call {other} of {job.record.job_id} has overtaken {name}"


def _may_be_refused(job, event, created):
    """A child may need an order key or an id that is taken. A requeue may drop the end of a purged one."""
    if "order key" in event.error:
        return True
    if "another job has its id" in event.error or " is taken by a " in event.error:
        children = (child for _, child in job.steps.tries.values() if f"from {child.job_id}:" in event.error)
        return any((event.job_id, child.began) not in created for child in children)
    failures = (orjson.loads(bytes(step.value)) for step in job.steps.steps if step.kind == "CallFailed")
    return job.ended_before and any(failure.get("lost") for failure in failures)


def _is_final(job):
    record = job.record
    return record.state is JobState.SUCCEEDED or (record.state is JobState.CANCELLED and not record.caller)
