"""Random commands, time and restarts against one partition.

Three states decide the same commands. One runs on. The second is often replaced by what the changelog and the
events have. In the third, ended jobs are in a store. Their outputs must be equal, and `LogChecker` checks the
events. `TIDELOG_RANDOM=slow` tries much more.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from tests.core import playing
from tests.core.futures import copy_of, first_difference, forget_what_no_takeover_keeps
from tests.core.log_checker import LogChecker, fields_of
from tests.core.schedule_checker import EVERY
from tests.core.stored import ArchivedPartition, StoredPartition, events_of
from tests.fold import Folded

from tidelog.core.changelog import InputPositions
from tidelog.core.decide import decide, end_parked_waits, fire_timers
from tidelog.core.decision import Decision, OutgoingReply
from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog_events.identity import CommandId, JobId, QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant, Micros, format_instant
from tidelog_events.parsing import Invalid, parse_command
from tidelog_events.replies import CancelRequestedPush, ClaimReply, Reply, ReportReply, Result, RowResult
from tidelog_events.states import JobState
from tidelog_events.transitions import Enqueued, Leased, LeaseExpired, Signalled, Succeeded
from tidelog_events.wire import WireObject

RETENTION = Retention(
    succeeded=Micros(30 * SECOND),
    cancelled=Micros(20 * SECOND),
    dead_lettered=Micros(60 * SECOND),
    quarantined=Micros(0),
    remember=Micros(40 * SECOND),
)

MEMORY = Path("/dev/shm")  # noqa: S108  `TemporaryDirectory` chooses a safe name in it
FOLDER = MEMORY if MEMORY.is_dir() else None
"""Each of a thousand restarts would wait for a disk."""


class TwinMachine(RuleBasedStateMachine):
    """Time, restarts, and what holds after every command."""

    @initialize()
    def begin(self) -> None:
        self.now = Instant(0)
        self.position = 0
        self.stored = StoredPartition(retention=RETENTION)
        self.restarted = StoredPartition(retention=RETENTION)
        self.restarted.changelog, self.restarted.events = self.stored.changelog, self.stored.events
        self.folder = TemporaryDirectory(prefix="tidelog-random-", dir=FOLDER)
        self.archived = ArchivedPartition(Path(self.folder.name) / "store", RETENTION)
        self.log = LogChecker(RETENTION, self.stored.state.partition)

    def teardown(self) -> None:
        if hasattr(self, "archived"):
            self.archived.close()
            self.folder.cleanup()

    @rule(micros=st.sampled_from([1, SECOND // 2, SECOND, 2 * SECOND, 4 * SECOND, 30 * SECOND]))
    def skip_time(self, micros: int) -> None:
        """Timers that were due before fire late."""
        self.now = Instant(self.now + micros)
        self.timers()

    @rule()
    def wait_for_next_timer(self) -> None:
        """After a restart, a timer may be due when there is nothing to do, and the other way round."""
        timers = [partition.state.next_timer() for partition in (self.stored, self.restarted)]
        due = min((timer for timer in timers if timer is not None), default=self.now)
        self.now = max(self.now, due)
        self.timers()

    @rule()
    def set_clock_back(self) -> None:
        decision = self.both(lambda state: fire_timers(state, Instant(self.now - 5 * SECOND)))
        assert decision.now == self.now

    @rule()
    def restart(self) -> None:
        state = self.stored.state
        forget_what_no_takeover_keeps(state)
        for served in self.log.served.values():
            served.clear()
        self.stored.commit(self.position, self.now)
        assert self.restarted.restart().positions == InputPositions(self.position, 0)
        assert durable_parts(self.restarted.state) == durable_parts(state)
        assert first_difference(copy_of(self.restarted.state), copy_of(state)) is None
        self.archived.commit(self.now)
        archived = self.archived.state
        assert all(
            archived.retained.is_needed(job) for job in archived.jobs.values() if job.state.is_terminal
        )
        self.archived.restart(self.stored.events, self.now)
        assert +self.archived.state.failed == +state.failed

    @invariant()
    def records_follow_from_the_log(self) -> None:
        state = self.stored.state
        assert state.sequence == self.log.sequence
        assert state.jobs.keys() == self.log.jobs.keys()
        for job_id, job in state.jobs.items():
            assert fields_of(job) == fields_of(self.log.jobs[job_id].record)
            assert len(job.open_parents) == job.parents_remaining
        for name, queue in state.queues.items():
            assert queue.leased == len(self.log.in_state(JobState.LEASED, name))

    def command(self, fields: WireObject) -> Decision:
        assert not isinstance(parse_command(fields), Invalid)
        self.timers()
        self.position += 1
        return self.both(lambda state: decide(state, parse_command(fields), self.now, (self.position,)))

    def timers(self) -> None:
        while outputs := self.both(lambda state: fire_timers(state, self.now)).outputs:
            expired = [event.job_id for event in outputs if isinstance(event, LeaseExpired)]
            assert expired == sorted(expired, key=lambda job_id: self.log.jobs[job_id].key[1])
        self.both(lambda state: end_parked_waits(state, self.now))
        self.log.check_after_timers(self.now)

    def both(self, step: Callable[[PartitionState], Decision]) -> Decision:
        """Decide with both states, and check the result."""
        decision = step(self.stored.state)
        assert step(self.restarted.state).outputs == decision.outputs
        assert step(self.archived.state).outputs == decision.outputs
        for event in events_of(decision):
            self.log.see(event)
        for output in decision.outputs:
            if isinstance(output, OutgoingReply) and isinstance(output.answer, ClaimReply):
                for grant in output.answer.jobs:
                    job = self.log.jobs[grant.job_id]
                    job.steps.check_grant(grant)
                    assert (bool(grant.extra), grant.unstarted or 0) == (job.extra is not None, job.unstarted)
        self.stored.events += events_of(decision)
        self.log.check_between_decisions()
        self.stored.commit(now=self.now)
        self.archived.begin_commit(self.now)
        if not self.position % 3:
            self.archived.save()
        elif self.position % 3 == 1:
            self.archived.commit()  # every waiting job becomes cold
        return decision


def result_of(decision: Decision) -> Result:
    """The result of the only command, without the claims that were served."""
    answers = [output.answer for output in decision.outputs if isinstance(output, OutgoingReply)]
    return next(answer.result for answer in answers if isinstance(answer, Reply))


def durable_parts(state: PartitionState) -> object:
    """The tables and the plain indexes. Timers, lines and turns show only in `first_difference`."""

    def listed(index: Mapping[Any, Iterable[JobId]]) -> dict[Any, list[JobId]]:
        return {key: list(jobs) for key, jobs in index.items()}

    def of_job(job: Job) -> object:
        return (
            fields_of(job),
            (job.ordinal, job.enqueue_command_id, job.lease, job.lease_command_id, job.lease_reply_to),
            (job.parents, job.open_parents, job.journal, job.extra, job.unstarted),
        )

    return (
        {job_id: of_job(job) for job_id, job in state.jobs.items()},
        {name: (queue.leased, queue.granted) for name, queue in state.queues.items() if queue.leased},
        {name: keys for name, queue in state.queues.items() if (keys := listed(queue.unique))},
        (state.settings, state.schedules, state.keys, state.key_buckets),
        (state.roster.members, state.roster.declarations, state.job_types),
        {parent_id: set(children) for parent_id, children in state.waiting_by_parent.items()},
        state.retained.references,
        (state.sequence, state.now),
        state.schedule_index.live,
    )


QUEUES = st.sampled_from(["q", "r"])
ALL_JOB_IDS = [f"{queue}/{number}" for queue in "qr" for number in range(8)]
JOB_IDS = st.sampled_from(ALL_JOB_IDS)
MODES = st.sampled_from(["OnSuccess", "OnAnyTerminal", "OnFailure"])
DUE_TIMES = st.sampled_from([None, None, None, "1970-01-01T00:00:20Z", "1970-01-01T00:00:00Z"])
UNIQUE_KEYS = st.sampled_from([None, None, "a", "b"])
SIGNALS: st.SearchStrategy[WireObject | None] = st.sampled_from(
    [None, None, None, {"key": "a"}, {"key": "a", "timeout_seconds": 10}, {"timeout_seconds": 3}]
)
PRIORITIES = st.sampled_from([0, 2, 2, 2, 3, 4])
LIFETIMES = st.sampled_from([None, None, None, 1, 4, 40])
ERRORS = st.sampled_from([None] * 9 + ["attempt", "lease", "worker"])
WORKERS = st.sampled_from(["v", "w"])
COMMAND_IDS = st.sampled_from(["c", "d", None])
RETRIES = st.none() | st.builds(
    lambda attempts, delays, expiries: {"max_attempts": attempts, "delays": delays, "max_expiries": expiries},
    st.integers(1, 3),
    st.lists(st.sampled_from([0, 0.5, 1, 3, 7]), min_size=1, max_size=2),
    st.sampled_from([None, None, 0, 2]),
)
OUTCOMES: st.SearchStrategy[WireObject] = st.sampled_from(
    [
        {"outcome": "Success", "output": 7, "add_tags": ["done"]},
        {"outcome": "Success", "output": "too large"},
        {"outcome": "Failure", "error": "e"},
        {"outcome": "Failure", "error": "e", "next_due": None},
        {"outcome": "Failure", "error": "e", "next_due": "1970-01-01T00:00:05Z", "add_tags": ["tried"]},
        {"outcome": "Failure", "error": "e", "next_due": "1970-01-01T00:01:00Z"},
        {"outcome": "Cancelled"},
        {"outcome": "Unroutable", "reason": "r"},
        {"outcome": "Returned", "next_due": "1970-01-01T00:00:09Z", "pause_queue": True},
        {"outcome": "Returned", "next_due": "1970-01-01T00:00:12Z", "pause_key": True},
        {"outcome": "Returned"},
        {"outcome": "Returned", "unstarted": True},
        {"outcome": "Success", "waited": 0.25},
        {"outcome": "Returned", "next_due": "1970-01-01T00:00:30Z", "reason": "not now"},
        {"outcome": "Returned", "wait": {"kind": "Snooze"}, "cursor": None},
    ]
)


class JobMachine(TwinMachine):
    @rule(data=st.data(), count=st.integers(1, 4), retry=RETRIES, command_id=COMMAND_IDS)
    def enqueue_new(
        self, data: st.DataObject, count: int, retry: WireObject | None, command_id: str | None
    ) -> None:
        """Mostly with parents that exist."""
        for _ in range(count):
            free = [job_id for job_id in ALL_JOB_IDS if JobId(job_id) not in self.log.jobs]
            if not free:
                return
            existing = sorted(self.log.jobs)
            parents = data.draw(st.lists(st.sampled_from(existing), max_size=3)) if existing else []
            self.command(
                playing.enqueue(
                    data.draw(st.sampled_from(free)),
                    parents=parents,
                    mode=data.draw(MODES),
                    due_time=data.draw(DUE_TIMES),
                    priority=data.draw(PRIORITIES),
                    expires_in=data.draw(LIFETIMES),
                    signal=data.draw(SIGNALS),
                    concurrency_key=data.draw(UNIQUE_KEYS),
                    unique_key=data.draw(UNIQUE_KEYS),
                    on_conflict=data.draw(
                        st.sampled_from(["Reject", "Replace", "Replace", "ReplaceHalfDone"])
                    ),
                    cancel_at_deadline=data.draw(st.booleans()),
                    retry=retry,
                    command_id=command_id,
                )
            )

    @rule(data=st.data(), queue=QUEUES, count=st.integers(1, 4), retry=RETRIES)
    def enqueue_in_order(self, data: st.DataObject, queue: str, count: int, retry: WireObject | None) -> None:
        free = [f"{queue}/{number}" for number in range(8) if f"{queue}/{number}" not in self.log.jobs]
        for job_id in free[:count]:
            seconds = data.draw(st.sampled_from([None, None, None, 0, 2, 30]))
            fields = {
                "order_key": data.draw(st.sampled_from("aab")),
                "deadline": None if seconds is None else format_instant(Instant(self.now + seconds * SECOND)),
                "unique_key": data.draw(UNIQUE_KEYS),
                "priority": data.draw(PRIORITIES),
                "continue_on_failure": data.draw(st.booleans()),
            }
            self.command(playing.enqueue(job_id, retry=retry, **fields))

    @rule(
        queue=QUEUES, is_restarted=st.booleans(), then=st.lists(st.sampled_from(["skip", "requeue", "purge"]))
    )
    def stop_keys(self, queue: str, is_restarted: bool, then: list[str]) -> None:
        """The first jobs of their keys fail, and an operator acts on them."""
        self.command(playing.claim(queue, "w", max_jobs=4, reply_to="inbox-w"))
        held = [job for job in self.log.in_state(JobState.LEASED) if job.lease_owner == "w" and job.order_key]
        self.report_rows("w", [playing.dead(job.job_id, job.attempt) for job in held])
        for kind in then[:2]:
            if is_restarted:
                self.restart()
            for job in held:
                self.timers()
                stops = job.state.is_terminal and job.order_position is not None
                result = result_of(self.command({"type": kind, "job_id": job.job_id}))
                assert kind != "skip" or result is (Result.SKIPPED if stops else Result.NOT_SKIPPABLE)

    @rule(data=st.data(), queue=QUEUES, mode=MODES, members=st.integers(0, 4), close=st.booleans())
    def enqueue_batch(self, data: st.DataObject, queue: str, mode: str, members: int, close: bool) -> None:
        """Add members to a batch that is open, or else to a new one."""
        batches = [
            job.job_id
            for job in self.log.in_state(JobState.AWAITING_PARENT, QueueName(queue))
            if job.batch is not None and job.batch.open
        ]
        free = [f"{queue}/{number}" for number in range(8) if f"{queue}/{number}" not in self.log.jobs]
        if not batches and free:
            batches = [JobId(free.pop())]
            outer = data.draw(st.sampled_from([None, None, *self.log.jobs]))
            self.enqueue_member(batches[0], outer, mode=mode, batch=True)
        for job_id in free[:members]:
            parents = data.draw(st.lists(st.sampled_from([*self.log.jobs, "q/none"]), max_size=1))
            self.enqueue_member(job_id, batches[0], parents=parents, unique_key=data.draw(UNIQUE_KEYS))
        if batches and close:
            self.close_batch(batches[0])

    def enqueue_member(self, job_id: str, batch_id: str | None, **fields: object) -> None:
        """Does nothing if the command would be invalid."""
        command = playing.enqueue(job_id, member_of=batch_id, **fields)
        if not isinstance(parse_command(command), Invalid):
            self.command(command)

    @rule(job_id=JOB_IDS)
    def close_batch(self, job_id: str) -> None:
        self.timers()
        job = self.log.jobs.get(JobId(job_id))
        is_open = job is not None and job.record.batch is not None and job.record.batch.open
        decision = self.command({"type": "close_batch", "job_id": job_id})
        assert result_of(decision) is (Result.CLOSED if is_open else Result.NOT_OPEN)

    @rule(job_id=JOB_IDS, parents=st.lists(JOB_IDS, max_size=2), mode=MODES, command_id=COMMAND_IDS)
    def enqueue_any(self, job_id: str, parents: list[str], mode: str, command_id: str | None) -> None:
        """The id may be in use, and the parents may be unknown."""
        self.command(playing.enqueue(job_id, parents=parents, mode=mode, command_id=command_id))

    @rule(data=st.data(), queue=QUEUES, worker=WORKERS, max_jobs=st.integers(1, 4))
    def work(self, data: st.DataObject, queue: str, worker: str, max_jobs: int) -> None:
        """Claim jobs, and report them at once."""
        self.command(playing.claim(queue, worker, max_jobs=max_jobs, reply_to=f"inbox-{worker}"))
        held = [job for job in self.log.in_state(JobState.LEASED) if job.lease_owner == worker]
        self.report_rows(
            worker, [{**playing.lease(job.job_id, job.attempt), **data.draw(OUTCOMES)} for job in held]
        )

    @rule(data=st.data(), queue=QUEUES)
    def succeed_with_follow_ups(self, data: st.DataObject, queue: str) -> None:
        self.command(playing.claim(queue, "v", max_jobs=2, reply_to="inbox-v"))
        held = [job for job in self.log.in_state(JobState.LEASED) if job.lease_owner == "v"]
        self.report_rows("v", [self.success(data, job) for job in held])

    @rule(
        queue=QUEUES,
        worker=WORKERS,
        max_jobs=st.integers(1, 4),
        lease_seconds=st.sampled_from([1, 2, 10]),
        wait_seconds=st.sampled_from([0, 0, 2, 5]),
        command_id=COMMAND_IDS,
    )
    def claim(self, queue: str, worker: str, max_jobs: int, command_id: str | None, **fields: int) -> None:
        """The worker may have used the command id before."""
        self.timers()
        grantable = self.log.grantable(QueueName(queue), self.now)
        claim = None if command_id is None else CommandId(command_id)
        granted = self.log.granted(QueueName(queue), WorkerId(worker), claim)
        fields |= {"max_jobs": max_jobs}
        decision = self.command(
            playing.claim(queue, worker, reply_to=f"inbox-{worker}", command_id=command_id, **fields)
        )
        leased = [output for output in decision.outputs if isinstance(output, Leased)]
        if granted:
            (reply,) = [output.answer for output in decision.outputs if isinstance(output, OutgoingReply)]
            assert isinstance(reply, ClaimReply)
            assert [job.job_id for job in reply.jobs] == granted[:max_jobs], "a repeat gets the same jobs"
            assert not leased
        else:
            assert len(leased) == min(max_jobs, grantable)

    @rule(queue=QUEUES)
    def claim_many_and_restart(self, queue: str) -> None:
        """The changelog then has neither the jobs nor their leases."""
        for job_id in ALL_JOB_IDS:
            if job_id.startswith(queue) and job_id not in self.log.jobs:
                self.command(playing.enqueue(job_id))
        self.command(playing.claim(queue, "v", max_jobs=8, reply_to="inbox-v", command_id="c"))
        self.restart()

    @rule(queue=QUEUES, worker=WORKERS, slots=st.integers(1, 2), is_restarted=st.booleans())
    def claim_extra_jobs(self, queue: str, worker: str, slots: int, is_restarted: bool) -> None:
        for job_id in [f"{queue}/{number}" for number in range(5)]:
            if job_id not in self.log.jobs:
                self.command(playing.enqueue(job_id))
        fields = {"max_jobs": slots, "prefetch": 3, "start_within": 1, "command_id": f"extra-{self.position}"}
        self.command(playing.claim(queue, worker, reply_to=f"inbox-{worker}", **fields))
        if is_restarted:
            self.restart()

    @rule(data=st.data(), outcomes=st.lists(OUTCOMES, min_size=1, max_size=3))
    def report(self, data: st.DataObject, outcomes: list[WireObject]) -> None:
        worker, rows = self.rows_of_a_worker(data, len(outcomes))
        self.report_rows(worker, [{**row, **outcome} for row, outcome in zip(rows, outcomes, strict=True)])

    @rule(data=st.data(), seconds=st.sampled_from([0.5, 1, 4, 20]), count=st.integers(1, 3))
    def heartbeat(self, data: st.DataObject, seconds: float, count: int) -> None:
        worker, rows = self.rows_of_a_worker(data, count)
        if count > 1:
            rows[0] = {**rows[0], "progress": {"done": count}}
        self.command(playing.heartbeat(worker, *rows, lease_seconds=seconds))

    @rule(worker=WORKERS)
    def expire_worker(self, worker: str) -> None:
        self.timers()
        expected = self.log.expiries_without(worker, self.now)
        self.command({"type": "expire_worker", "worker_id": worker})
        assert {job.job_id: job.lease_expiry for job in self.log.in_state(JobState.LEASED)} == expected
        assert not any(worker in queue.parked for queue in self.stored.state.queues.values())

    @rule(data=st.data(), actor=st.sampled_from([None, "ann"]))
    def cancel(self, data: st.DataObject, actor: str | None) -> None:
        leased = [record.job_id for record in self.log.in_state(JobState.LEASED)]
        job_id = data.draw(st.sampled_from([*leased, *leased, *ALL_JOB_IDS]))
        self.timers()
        job = self.log.jobs.get(JobId(job_id))
        owner = None if job is None else job.record.lease_owner
        decision = self.command(playing.cancel(job_id, actor=actor))
        notified = [
            output.to
            for output in decision.outputs
            if isinstance(output, OutgoingReply) and isinstance(output.answer, CancelRequestedPush)
        ]
        assert notified == ([] if owner is None else [f"inbox-{owner}"])

    @rule(job_id=JOB_IDS)
    def requeue(self, job_id: str) -> None:
        self.command(playing.requeue(job_id))

    @rule(data=st.data(), signal=SIGNALS, key=UNIQUE_KEYS, is_requeued=st.booleans())
    def revive(
        self, data: st.DataObject, signal: WireObject | None, key: str | None, is_requeued: bool
    ) -> None:
        """A job fails and may be requeued, and the jobs that it has cancelled are revived."""
        live = [job for job in self.log.jobs.values() if not job.record.state.is_terminal]
        free = [job_id for job_id in ALL_JOB_IDS if JobId(job_id) not in self.log.jobs]
        if live and free:
            parent = data.draw(st.sampled_from(live)).record
            self.command(playing.enqueue(free[0], parents=[parent.job_id], signal=signal, unique_key=key))
            self.command(playing.claim(parent.queue, "w", max_jobs=4, reply_to="inbox-w"))
            if parent.state is JobState.LEASED:
                self.report_rows(str(parent.lease_owner), [playing.dead(parent.job_id, parent.attempt)])
            if is_requeued:
                self.command(playing.requeue(parent.job_id))
        for job in self.log.in_state(JobState.CANCELLED):
            self.command(playing.revive(job.job_id))

    @rule(queue=QUEUES, is_requeued_first=st.booleans())
    def revive_batch(self, queue: str, is_requeued_first: bool) -> None:
        """Members of a batch fail, which cancels it. Both continue, in any order."""
        free = [f"{queue}/{number}" for number in range(8) if f"{queue}/{number}" not in self.log.jobs]
        if len(free) < 2:
            return
        batch, *members = free[:3]
        self.enqueue_member(batch, None, batch=True)
        for member in members:
            self.enqueue_member(member, batch)
        self.close_batch(batch)
        self.command(playing.claim(queue, "w", max_jobs=4, reply_to="inbox-w"))
        held = [job for job in self.log.in_state(JobState.LEASED, QueueName(queue)) if job.lease_owner == "w"]
        self.report_rows("w", [playing.dead(job.job_id, job.attempt) for job in held])
        commands = [playing.revive(batch), *map(playing.requeue, members)]
        for command in reversed(commands) if is_requeued_first else commands:
            self.command(command)

    @rule(
        data=st.data(),
        kind=st.sampled_from(["pause_job", "resume_job", "reschedule", "purge", "skip"]),
        due_time=DUE_TIMES,
        is_guarded=st.booleans(),
    )
    def control(self, data: st.DataObject, kind: str, due_time: str | None, is_guarded: bool) -> None:
        if not self.log.jobs:
            return
        job = data.draw(st.sampled_from(list(self.log.jobs.values())))
        fields: WireObject = {"due_time": due_time} if kind == "reschedule" else {}
        if kind == "purge":
            fields["keep_key"] = data.draw(st.booleans())
        version = job.record.version - data.draw(st.integers(0, 1))
        if is_guarded:
            fields["if_version"] = version
        decision = self.command({"type": kind, "job_id": job.record.job_id, **fields})
        if is_guarded and version != job.record.version:
            assert result_of(decision) is Result.CHANGED

    @rule(queue=QUEUES)
    def signal(self, queue: str) -> None:
        waiting = self.log.in_state(JobState.AWAITING_PARENT, QueueName(queue))
        lacking = [
            job for job in waiting if job.signal and job.signal.key == "a" and job.signal.received_at is None
        ]
        decision = self.command({"type": "signal", "queue": queue, "key": "a", "payload": 7})
        reached = [output.job_id for output in decision.outputs if isinstance(output, Signalled)]
        assert reached == [job.job_id for job in lacking]

    @rule(queue=QUEUES, paused=st.booleans(), seconds=st.sampled_from([None, 1, 5]))
    def pause_or_resume(self, queue: str, paused: bool, seconds: int | None) -> None:
        pause = playing.pause(queue, actor="ann", duration_seconds=seconds)
        self.command(pause if paused else playing.resume(queue))

    @rule(data=st.data(), queue=QUEUES, fair=st.booleans(), rate=st.sampled_from([None, None, 1, 2]))
    def serve_tenants(self, data: st.DataObject, queue: str, fair: bool, rate: int | None) -> None:
        """Change the settings for keys, while jobs of several keys wait and run."""
        for job_id in [f"{queue}/{number}" for number in range(8)]:
            if job_id not in self.log.jobs:
                self.command(
                    playing.enqueue(job_id, concurrency_key=data.draw(st.sampled_from([None, *"aab"])))
                )
        self.command({"type": "set_fairness", "queue": queue, "fair": fair})
        self.claim(queue, "v", 2, None)
        self.command({"type": "set_key_rate_limit", "queue": queue, "limit": rate, "window_seconds": 3})
        self.work(data, queue, "w", 3)

    @rule(data=st.data(), queue=st.sampled_from("qr*"), key=st.sampled_from("ab"))
    def pause_or_resume_key(self, data: st.DataObject, queue: str, key: str) -> None:
        change = data.draw(
            st.sampled_from([{"type": "pause_key"}, {"type": "pause_key", "duration_seconds": 3}])
            | st.just({"type": "resume_key"})
        )
        partition = 0 if queue == "*" else None
        self.command({**change, "queue": queue, "concurrency_key": key, "partition": partition})
        self.work(data, queue.replace("*", "q"), "w", 3)

    @rule(data=st.data(), queue=QUEUES, key=st.sampled_from("ab"))
    def set_key(self, data: st.DataObject, queue: str, key: str) -> None:
        rates = [None, *({"limit": limit, "window_seconds": 5, "burst": limit} for limit in (1, 3))]
        values = {"limit": [None, 1, 3], "rate": rates, "weight": [None, 2, 3]}
        optional = {name: st.sampled_from(each) for name, each in values.items()}
        fields = data.draw(st.fixed_dictionaries({}, optional=optional))
        self.command({"type": "set_key", "queue": queue, "concurrency_key": key, **fields})
        self.work(data, queue, "w", 3)

    @rule(queue=QUEUES, bound=st.sampled_from([None, 1, 2]))
    def limit(self, queue: str, bound: int | None) -> None:
        self.command(playing.limit(queue, bound))

    @rule(queue=QUEUES, bound=st.sampled_from([None, 1, 1, 2]))
    def limit_keys(self, queue: str, bound: int | None) -> None:
        self.command({"type": "set_key_limit", "queue": queue, "limit": bound})

    @rule(queue=QUEUES, bound=st.sampled_from([None, 1, 3]), burst=st.sampled_from([None, 1, 4]))
    def limit_rate(self, queue: str, bound: int | None, burst: int | None) -> None:
        fields = {"limit": bound, "window_seconds": 7, "burst": burst}
        self.command({"type": "set_rate_limit", "queue": queue, **fields})

    @invariant()
    def no_claim_is_parked_while_a_job_is_due(self) -> None:
        for name in self.stored.state.parking.queues:
            assert self.log.grantable(name, self.now) == 0

    def success(self, data: st.DataObject, reporter: Folded) -> WireObject:
        """The follow-ups wait for the success, join the batch of the job, or are a batch with a member."""
        follow_ups: list[WireObject] = []
        for _ in range(data.draw(st.integers(1, 3))):
            job_id = data.draw(JOB_IDS)
            kind = data.draw(st.sampled_from(["plain", "child", "member", "member", "batch", "invalid"]))
            follow_up: WireObject = {"wire_name": "work", "job_id": job_id}
            match kind:
                case "child":
                    follow_up |= {"parents": [reporter.job_id], "unique_key": data.draw(UNIQUE_KEYS)}
                case "member" if reporter.member_of and job_id.startswith(reporter.queue):
                    follow_up |= {"member_of": reporter.member_of}
                case "batch":
                    follow_ups.append({**follow_up, "batch": True, "mode": data.draw(MODES)})
                    follow_up = {"wire_name": "work", "queue": job_id[0], "member_of": job_id}
                case "invalid":
                    follow_up |= {"parents": [f"{job_id}-unknown"]} if data.draw(st.booleans()) else {}
            follow_ups.append(follow_up)
        return playing.success(reporter.job_id, reporter.attempt, follow_ups=follow_ups)

    def check_follow_ups(self, applied: list[WireObject], decision: Decision) -> None:
        """Each success starts its follow-ups, and no other outcome starts anything."""
        succeeded = [output for output in decision.outputs if isinstance(output, Succeeded)]
        for row, event in zip(applied, succeeded, strict=True):
            assert row["job_id"] == event.job_id
            for job_id, follow_up in zip(event.follow_ups, row.get("follow_ups", ()), strict=True):
                assert job_id == follow_up.get("job_id", job_id)
                if follow_up.keys() <= {"wire_name", "job_id", "batch", "mode"}:
                    assert job_id in self.log.jobs or self.stored.state.was_purged(JobId(job_id))
        if not applied:
            assert not any(isinstance(output, Enqueued) for output in decision.outputs)

    def report_rows(self, worker: str, rows: list[WireObject]) -> None:
        for row in rows:
            if row.get("output") == "too large":  # not in `OUTCOMES`, which a failure would print
                row["output"] *= 10_000
        self.timers()
        held = [self.holds(worker, row) for row in rows]
        decision = self.command(playing.report(worker, *rows))
        (reply,) = [
            output.answer
            for output in decision.outputs
            if isinstance(output, OutgoingReply) and isinstance(output.answer, ReportReply)
        ]
        for result, was_held in zip(reply.results, held, strict=True):
            assert was_held or result is RowResult.STALE_LEASE
        results = zip(rows, reply.results, strict=True)
        successes = [row for row, result in results if result is RowResult.APPLIED]
        self.check_follow_ups([row for row in successes if row["outcome"] == "Success"], decision)

    def holds(self, worker: str, row: WireObject) -> bool:
        """Whether the row passes the fence."""
        job = self.log.jobs.get(row["job_id"])
        if job is None or job.record.state is not JobState.LEASED:
            return False
        expected = (worker, row["attempt"], row.get("lease", job.lease))
        return (job.record.lease_owner, job.record.attempt, job.lease) == expected

    def rows_of_a_worker(self, data: st.DataObject, count: int) -> tuple[str, list[WireObject]]:
        """Rows for leases that a worker holds. Sometimes a row, or the worker, is wrong."""
        held = self.log.in_state(JobState.LEASED)
        if not held:
            return data.draw(WORKERS), [playing.lease(data.draw(JOB_IDS)) for _ in range(count)]
        rows: list[WireObject] = []
        worker = str(held[0].lease_owner)
        for _ in range(count):
            record = data.draw(st.sampled_from(held))
            lease = self.log.jobs[record.job_id].lease
            assert lease is not None
            match data.draw(ERRORS):
                case "attempt":
                    rows.append(playing.lease(record.job_id, record.attempt + 1))
                case "lease":
                    rows.append(playing.lease(record.job_id, record.attempt, lease=lease - 1))
                case "worker":
                    worker = "another worker"
                case _:
                    worker = str(record.lease_owner)
                    rows.append(playing.lease(record.job_id, record.attempt, lease=lease))
        return worker, rows + [playing.lease("q/none")] * (count - len(rows))


STEP_NAMES = st.sampled_from("abc")


class StepMachine(TwinMachine):
    """Two jobs record steps, wait, fail and get signals."""

    @rule(data=st.data(), number=st.integers(0, 1), lease_seconds=st.sampled_from([1, 10]))
    def work(self, data: st.DataObject, number: int, lease_seconds: int) -> None:
        self.command(playing.enqueue(f"q/{number}", signal=data.draw(SIGNALS)))
        self.command(playing.claim("q", "w", max_jobs=2, lease_seconds=lease_seconds))
        for job in self.log.in_state(JobState.LEASED):
            row = playing.lease(job.job_id, job.attempt)
            for name in data.draw(st.lists(STEP_NAMES, max_size=1)):
                self.command({"type": "record_step", "worker_id": "w", **row, "name": name, "value": number})
            kind = data.draw(st.sampled_from(["Signal", "Signal", "Sleep", "Failure", "running"]))
            row["cursor"] = data.draw(st.sampled_from([None, 1, 2]))
            if kind == "running":
                self.command(playing.heartbeat("w", row, lease_seconds=lease_seconds))
                continue
            if kind == "Failure":
                row |= {"outcome": kind, "error": "e", "next_due": None}
            else:
                end = format_instant(Instant(self.now + data.draw(st.sampled_from([1, 4, 30])) * SECOND))
                name, *others = data.draw(st.lists(STEP_NAMES, min_size=1, unique=True))
                wait = {"kind": kind, "name": name}
                for other in others:
                    until = format_instant(
                        Instant(self.now + data.draw(st.sampled_from([1, 4, 30])) * SECOND)
                    )
                    beside = {"kind": data.draw(st.sampled_from(["Signal", "Sleep"])), "name": other}
                    wait.setdefault("others", []).append(beside | {"until": until})
                row |= {"outcome": "Returned", "next_due": end, "wait": wait}
            self.command(playing.report("w", row))

    @rule(number=st.integers(0, 1), name=STEP_NAMES, command_id=COMMAND_IDS)
    def signal(self, number: int, name: str, command_id: str | None) -> None:
        self.timers()
        job = self.log.jobs.get(JobId(f"q/{number}"))
        stored = [] if job is None else [step for step in job.steps.steps if step.name == name]
        expected = Result.DUPLICATE if stored else Result.OK
        if job is None or job.record.state in (JobState.SUCCEEDED, JobState.CANCELLED):
            expected = Result.NOT_WAITING
        if stored and command_id is not None and stored[0].cause_command_id == command_id:
            expected = Result.OK
        command = {"type": "signal_job", "job_id": f"q/{number}", "name": name, "command_id": command_id}
        assert result_of(self.command(command)) is expected

    @rule(
        number=st.integers(0, 1),
        kind=st.sampled_from(["requeue"] * 3 + ["reschedule"] * 3 + ["cancel", "purge"]),
        start=st.sampled_from([{}, {"from_step": "a"}, {"from_step": "b"}, {"fresh": True}]),
    )
    def control(self, number: int, kind: str, start: WireObject) -> None:
        self.command({"type": kind, "job_id": f"q/{number}", **(start if kind == "requeue" else {})})


SCHEDULE_IDS = st.sampled_from(["q/s", "q/t"])


class ScheduleMachine(TwinMachine):
    @rule(
        schedule_id=SCHEDULE_IDS,
        cron=st.sampled_from(list(EVERY)),
        catch_up=st.sampled_from(["Skip", "Coalesce"]),
        no_overlap=st.booleans(),
        expires_in=LIFETIMES,
    )
    def put(self, schedule_id: str, cron: str, **fields: object) -> None:
        self.command(playing.put_schedule(schedule_id, cron, **fields))

    @rule(schedule_id=SCHEDULE_IDS, kind=st.sampled_from(["pause_schedule", "resume_schedule"]))
    def pause_or_resume(self, schedule_id: str, kind: str) -> None:
        self.command({"type": kind, "schedule_id": schedule_id})

    @rule(schedule_id=SCHEDULE_IDS)
    def remove(self, schedule_id: str) -> None:
        self.command(playing.remove_schedule(schedule_id))

    @rule(schedule_id=SCHEDULE_IDS, command_id=st.sampled_from(["c", "no key", None]))
    def trigger(self, schedule_id: str, command_id: str | None) -> None:
        self.command(playing.trigger(schedule_id, command_id=command_id))

    @rule(schedule_id=SCHEDULE_IDS)
    def take_the_job_id_of_the_next_tick(self, schedule_id: str) -> None:
        minute, second = divmod(self.now // SECOND // 20 * 20 + 20, 60)
        hour, minute = divmod(minute, 60)
        key = f"19700101T{hour:02}{minute:02}{second:02}Z"
        self.command(playing.enqueue(f"{schedule_id}@{key}", schedule_id=schedule_id))

    @rule()
    def cancel_all(self) -> None:
        for job in self.log.in_state(JobState.SCHEDULED):
            self.command(playing.cancel(job.job_id))

    @rule()
    def dead_letter_one(self) -> None:
        self.command(playing.claim("q", "w"))
        for job in self.log.in_state(JobState.LEASED):
            self.command(playing.report("w", playing.dead(job.job_id, job.attempt)))

    @rule()
    def requeue_one(self) -> None:
        for job in self.log.in_state(JobState.DEAD_LETTERED)[:1]:
            self.command(playing.requeue(job.job_id))

    @rule(seconds=st.integers(1, 20))
    def skip_to_a_tick(self, seconds: int) -> None:
        """Earlier ticks may then be exactly a minute late."""
        step = seconds * 20 * SECOND
        self.now = Instant((self.now // step + 1) * step)
        self.timers()


_slow = os.environ.get("TIDELOG_RANDOM") == "slow"
TestJobs = pytest.mark.early(JobMachine.TestCase)
TestJobs.settings = settings(
    max_examples=2_000 if _slow else 100,
    stateful_step_count=120 if _slow else 50,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
TestSteps = StepMachine.TestCase
TestSteps.settings = settings(TestJobs.settings, max_examples=1_000 if _slow else 30)
TestSchedules = ScheduleMachine.TestCase
TestSchedules.settings = settings(
    max_examples=1_500 if _slow else 60,
    stateful_step_count=60 if _slow else 40,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
