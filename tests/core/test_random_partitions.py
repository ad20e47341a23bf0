"""Random commands against several partitions, above all jobs whose parents are in other partitions.

Each partition handles its commands at any time. Messages between two partitions keep their order, and nothing
else does. Any partition may restart. `TIDELOG_RANDOM=slow` tries much more.
"""

import os
from collections import Counter, deque
from collections.abc import Iterator
from itertools import chain

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from tests.core import playing
from tests.core.log_checker import JobKey, LogChecker, fields_of
from tests.core.repair_checker import RepairChecker
from tests.core.schedule_checker import EVERY
from tests.core.stored import StoredPartition

from tidelog.core.decide import commands_decided, decide, end_parked_waits, fire_timers, receive
from tidelog.core.decision import Decision, OutgoingReply
from tidelog.core.messages import AskKeeper, KeeperAnswered, decode_message, encode_message, target_of
from tidelog.core.state.entities import Job
from tidelog.core.state.retention import Retention
from tidelog_events.identity import CommandId, JobId, partition_of, queue_of
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.jsontext import Json
from tidelog_events.parsing import parse_command
from tidelog_events.replies import EnqueueReply, InvalidReply, Result
from tidelog_events.states import DependencyMode, JobState
from tidelog_events.transitions import Enqueued, JobTransition, Purged, Released, Revived, Transition

PARTITIONS = 3
QUEUES = ["a", "b", "f"]
JOB_IDS = [f"{queue}/{number}" for queue in QUEUES for number in range(3)]
RETENTION = Retention(Micros(20 * SECOND), Micros(10 * SECOND), Micros(30 * SECOND), Micros(30 * SECOND))

ANY_JOB = st.sampled_from(JOB_IDS)
ANY_PARTITION = st.sampled_from(range(PARTITIONS))
ANY_QUEUE = st.sampled_from(QUEUES)
ANY_MODE = st.sampled_from(list(DependencyMode))
ORDERS = ["pause", "resume", "limit", "no limit", "put", "trigger", "remove"]
OUTCOMES: st.SearchStrategy[dict[str, Json]] = st.sampled_from(
    [
        {"outcome": "Success", "output": 7, "add_tags": ["done"]},
        {"outcome": "Failure", "error": "e"},
        {"outcome": "Cancelled"},
        {"outcome": "Unroutable", "reason": "r"},
        {"outcome": "Returned"},
    ]
)


class Node(StoredPartition):
    """A partition, the commands that were sent to it, and a checker of its log."""

    def __init__(self, partition: int, maybe_needed: set[JobId], repairs: RepairChecker) -> None:
        super().__init__(partition, PARTITIONS, RETENTION)
        self.log = LogChecker(RETENTION, self.state.partition, PARTITIONS, maybe_needed, repairs=repairs)
        self.commands: list[dict[str, Json]] = []
        self.decided = 0


class PartitionsMachine(RuleBasedStateMachine):
    @initialize()
    def begin(self) -> None:
        assert sorted(partition_of(queue, PARTITIONS) for queue in QUEUES) == [0, 1, 2]
        self.now = Instant(0)
        self.maybe_needed: set[JobId] = set()
        repairs = RepairChecker(RETENTION)
        self.nodes = [Node(partition, self.maybe_needed, repairs) for partition in range(PARTITIONS)]
        self.channels: dict[tuple[int, int], deque[bytes]] = {
            (source, target): deque() for source in range(PARTITIONS) for target in range(PARTITIONS)
        }
        self.reports = 0
        self.enqueues: dict[CommandId, JobId] = {}
        self.enqueued_before: dict[CommandId, set[JobId]] = {}
        self.replies: Counter[CommandId] = Counter()
        self.accepted: set[CommandId] = set()
        self.created: set[CommandId] = set()
        # Rejected, purged or pending at some time, so that a child may find them unknown.
        self.maybe_unknown: set[JobId] = set()
        self.ended: set[JobId] = set()
        self.failed: set[JobId] = set()
        self.keys: dict[JobId, JobKey] = {}
        self.needed: dict[JobId, set[JobKey]] = {}  # the parents of each job that has not ended

    # Commands

    def _node(self, job_id: str) -> Node:
        return self.nodes[partition_of(queue_of(JobId(job_id)), PARTITIONS)]

    def _send(self, command: dict[str, Json]) -> None:
        """Send a command, to be decided later."""
        job_id = JobId(str(command["job_id"]))
        commands = self._node(job_id).commands
        command_id = CommandId(f"{queue_of(job_id)}-{len(commands)}")
        commands.append({**command, "command_id": command_id})
        if command["type"] == "enqueue":
            self.enqueued_before[command_id] = set(self.enqueues.values())
            self.enqueues[command_id] = job_id

    @rule(job_id=ANY_JOB, parents=st.lists(ANY_JOB, max_size=3), mode=ANY_MODE)
    def enqueue(self, job_id: str, parents: list[str], mode: DependencyMode) -> None:
        if any(self._node(parent) is not self._node(job_id) for parent in parents):
            self.maybe_needed.update(map(JobId, parents))
        self._send(playing.enqueue(job_id, parents=list(parents), mode=mode.value, retry={"max_attempts": 1}))

    @rule(
        job_id=ANY_JOB,
        picks=st.lists(st.integers(0, 11), min_size=1, max_size=3),
        mode=ANY_MODE,
        deliver=st.booleans(),
    )
    def enqueue_child(self, job_id: str, picks: list[int], mode: DependencyMode, deliver: bool) -> None:
        """The parents exist, or their commands were sent."""
        sent = sorted({str(command["job_id"]) for node in self.nodes for command in node.commands} - {job_id})
        self.enqueue(job_id, [sent[pick % len(sent)] for pick in picks] if sent else [], mode)
        if deliver:
            self._decide_and_deliver_all()

    @rule(parent=ANY_JOB, child=ANY_JOB, mode=ANY_MODE)
    def enqueue_parent_and_child(self, parent: str, child: str, mode: DependencyMode) -> None:
        """The parent succeeds, and the child continues."""
        self.enqueue(parent, [], mode)
        self.enqueue(child, [parent], mode)
        self._decide_and_deliver_all()
        self.work_one(queue_of(JobId(parent)), succeeds=True)

    @rule(queue=ANY_QUEUE)
    def cancel_all(self, queue: str) -> None:
        """Other partitions do not know yet."""
        node = self._node(f"{queue}/0")
        for job_id in [job.job_id for job in node.state.jobs.values() if not job.state.is_terminal]:
            self._decide(node, playing.cancel(job_id))

    @rule(
        reporter=ANY_JOB,
        others=st.lists(ANY_JOB, min_size=1, max_size=3, unique=True),
        kinds=st.lists(st.sampled_from(["plain", "child", "child", "batch"]), min_size=3, max_size=3),
        mode=ANY_MODE,
        repeat=st.booleans(),
    )
    def start_follow_ups(
        self, reporter: str, others: list[str], kinds: list[str], mode: DependencyMode, repeat: bool
    ) -> None:
        """A job succeeds, and starts others in any partition: alone, as its dependents, or in a batch."""
        node = self._node(reporter)
        self._send(playing.enqueue(reporter))
        self._decide_all(node)
        self._decide(node, playing.claim(queue_of(JobId(reporter)), "w", max_jobs=9))
        job = node.state.jobs.get(JobId(reporter))
        if job is None or job.lease_owner is None:
            return
        follow_ups: list[dict[str, Json]] = []
        for job_id, kind in zip(others, kinds, strict=False):
            entry: dict[str, Json] = {"wire_name": "work", "job_id": job_id, "mode": mode.value}
            if kind == "child":
                self.maybe_needed.add(job.job_id)
                entry["parents"] = [reporter]
            elif kind == "batch":
                entry["batch"] = True
                member: dict[str, Json] = {
                    "wire_name": "work",
                    "queue": str(queue_of(JobId(job_id))),
                    "member_of": job_id,
                }
                follow_ups += [entry, member]
                continue
            follow_ups.append(entry)
        self.reports += 1
        row = playing.success(reporter, job.attempt, follow_ups=follow_ups)
        for _ in range(1 + repeat):
            self._decide(node, playing.report(str(job.lease_owner), row, command_id=f"r-{self.reports}"))

    @rule(job_id=ANY_JOB, parent=ANY_JOB, member=ANY_JOB)
    def enqueue_batch(self, job_id: str, parent: str, member: str) -> None:
        """The member may still wait for the partition of its parent when the batch is closed."""
        self._send(playing.enqueue(job_id, batch=True))
        if queue_of(JobId(job_id)) == queue_of(JobId(member)) and job_id not in (member, parent):
            self.maybe_needed.add(JobId(parent))
            self._send(playing.enqueue(member, parents=[parent], member_of=job_id))
        self._send({"type": "close_batch", "job_id": job_id})

    @rule(job_id=ANY_JOB)
    def cancel(self, job_id: str) -> None:
        self._send(playing.cancel(job_id))

    @rule(job_id=ANY_JOB)
    def requeue(self, job_id: str) -> None:
        self._send(playing.requeue(job_id))

    @rule(job_id=ANY_JOB)
    def revive(self, job_id: str) -> None:
        self.maybe_needed.add(JobId(job_id))
        self._send(playing.revive(job_id))

    @rule(data=st.data(), deliver=st.booleans())
    def repair(self, data: st.DataObject, deliver: bool) -> None:
        """A parent fails, which cancels its child. Then it is requeued, and the child revived."""
        free = [job_id for job_id in JOB_IDS if not self._node(job_id).state.is_taken(JobId(job_id))]
        if len(free) < 2:
            return
        parent, child = data.draw(st.permutations(free))[:2]
        self.enqueue(parent, [], DependencyMode.ON_SUCCESS)
        self.enqueue(child, [parent], DependencyMode.ON_SUCCESS)
        self._decide_and_deliver_all()
        for _ in range(3):
            self.work_one(queue_of(JobId(parent)), succeeds=False)
        self._deliver_all()
        self._decide(self._node(parent), playing.requeue(parent))
        self.revive(child)
        if deliver:
            self._decide_and_deliver_all()

    @rule(queue=ANY_QUEUE, succeeds=st.booleans())
    def work_one(self, queue: str, succeeds: bool) -> None:
        node = self._node(f"{queue}/0")
        self._decide_all(node)
        self._decide(node, playing.claim(queue, "w"))
        for job in [job for job in node.state.jobs.values() if job.lease_owner is not None]:
            row = playing.success if succeeds else playing.failure
            self._decide(node, playing.report(str(job.lease_owner), row(job.job_id, job.attempt)))

    @rule(queue=ANY_QUEUE, worker=st.sampled_from("vw"), seconds=st.sampled_from([5, 20]), wait=st.booleans())
    def claim(self, queue: str, worker: str, seconds: int, wait: bool) -> None:
        claim = playing.claim(queue, worker, max_jobs=2, lease_seconds=seconds, wait_seconds=15 * wait)
        self._decide(self._node(f"{queue}/0"), claim)

    @rule(queue=ANY_QUEUE, outcome=OUTCOMES, stale=st.booleans())
    def report_one(self, queue: str, outcome: dict[str, Json], stale: bool) -> None:
        node = self._node(f"{queue}/0")
        for record in node.log.in_state(JobState.LEASED)[:1]:
            row = playing.lease(record.job_id, record.attempt - stale, **outcome)
            self._decide(node, playing.report(str(record.lease_owner), row))

    @rule(queue=ANY_QUEUE)
    def heartbeat(self, queue: str) -> None:
        node = self._node(f"{queue}/0")
        for record in node.log.in_state(JobState.LEASED)[:1]:
            row = playing.lease(record.job_id, record.attempt)
            self._decide(node, playing.heartbeat(str(record.lease_owner), row, lease_seconds=40))

    @rule(
        queue=ANY_QUEUE,
        orders=st.lists(st.sampled_from(ORDERS), min_size=1, max_size=2),
        cron=st.sampled_from(list(EVERY)),
        catch_up=st.sampled_from(["Skip", "Coalesce"]),
        no_overlap=st.booleans(),
    )
    def control(self, queue: str, orders: list[str], cron: str, catch_up: str, no_overlap: bool) -> None:
        """One rule for queues and schedules, so that most steps are about dependencies."""
        schedule_id = f"{queue}/s"
        commands = {
            "pause": playing.pause(queue),
            "resume": playing.resume(queue),
            "limit": playing.limit(queue, 1),
            "no limit": playing.limit(queue, None),
            "put": playing.put_schedule(schedule_id, cron, catch_up=catch_up, no_overlap=no_overlap),
            "trigger": playing.trigger(schedule_id),
            "remove": playing.remove_schedule(schedule_id),
        }
        for order in orders:
            self._decide(self._node(schedule_id), commands[order])

    # Partitions, messages and time

    @rule(partition=ANY_PARTITION)
    def decide_one(self, partition: int) -> None:
        node = self.nodes[partition]
        if node.decided < len(node.commands):
            node.decided += 1
            self._decide(node, node.commands[node.decided - 1])

    @rule(source=ANY_PARTITION, destination=ANY_PARTITION, times=st.integers(1, 2))
    def deliver_one(self, source: int, destination: int, times: int = 1) -> None:
        """A message that arrives twice has no further effect."""
        channel = self.channels[source, destination]
        if channel:
            node = self.nodes[destination]
            until = len(node.commands) if node.decided < len(node.commands) else None
            raw = channel.popleft()
            for _ in range(times):
                self._take(node, receive(node.state, decode_message(raw), self.now, until=until))

    @rule(partition=ANY_PARTITION)
    def restart(self, partition: int) -> None:
        self.nodes[partition].restart()

    @rule(seconds=st.sampled_from([1, 11, 31]))
    def pass_time(self, seconds: int) -> None:
        self.now = Instant(self.now + seconds * SECOND)
        for node in self.nodes:
            fired = fire_timers(node.state, self.now)
            while fired.outputs or fired.messages:
                self._take(node, fired)
                fired = fire_timers(node.state, self.now)
            self._take(node, fired)
            self._take(node, end_parked_waits(node.state, self.now))
            if not any(self._questions()):
                node.log.check_after_timers(self.now)

    def _questions(self) -> Iterator[bool]:
        """For each message on its way, whether a purge waits for it."""
        for raw in chain.from_iterable(self.channels.values()):
            yield isinstance(decode_message(raw), AskKeeper | KeeperAnswered)

    @rule()
    def finish(self) -> None:
        """Decide and deliver everything. After that, no job may wait for a message."""
        self._decide_and_deliver_all()
        while any(node.state.pending for node in self.nodes):
            # Pending jobs that name each other time out. Their dependents may then wait for another 30 s.
            replies = self.replies.total()
            self.pass_time(31)
            self._deliver_all()
            assert self.replies.total() > replies
        self._check_finished()

    def _decide_and_deliver_all(self) -> None:
        for node in self.nodes:
            self._decide_all(node)
        self._deliver_all()

    def _deliver_all(self) -> None:
        while any(self.channels.values()):
            for source, target in self.channels:
                self.deliver_one(source, target)

    def _decide_all(self, node: Node) -> None:
        while node.decided < len(node.commands):
            self.decide_one(node.state.partition)

    def _decide(self, node: Node, command: dict[str, Json]) -> None:
        self._take(node, decide(node.state, parse_command(command), self.now, (node.decided,)))

    def _take(self, node: Node, decision: Decision) -> None:
        self._check(node, decision)
        if node.state.deferred:
            self._check(node, commands_decided(node.state, self.now, node.decided))
        node.commit(node.decided, self.now)

    def _check(self, node: Node, decision: Decision) -> None:
        self.maybe_unknown.update(node.state.pending)
        for message in decision.messages:
            target = target_of(message, PARTITIONS)
            self.channels[node.state.partition, target].append(encode_message(message))
        for output in decision.outputs:
            if isinstance(output, Transition):
                node.events.append(output)
                node.log.see(output)
                self._check_event(output)
            else:
                self._check_reply(output)
        node.log.check_between_decisions()

    # What must hold across partitions

    def _check_event(self, event: Transition) -> None:
        match event:
            case Enqueued():
                self.keys[event.job_id] = (event.job_id, event.sequence)
                self.failed.discard(event.job_id)  # an earlier job with this id
                is_placeholder = (event.terminal_cause or "").startswith("enqueue-refused:")
                if event.cause_command_id in self.enqueues and not is_placeholder:
                    assert event.cause_command_id not in self.created, "a command creates one job"
                    assert event.job_id == self.enqueues[event.cause_command_id]
                    self.created.add(event.cause_command_id)
                if not event.state.is_terminal:
                    self.needed[event.job_id] = {self.keys[parent] for parent in event.parents}
            case Revived():
                parents = self._node(event.job_id).state.jobs[event.job_id].parents
                self.needed[event.job_id] = set(parents.items())
                assert self.needed[event.job_id].issubset(self.keys.values())
            case Released():
                job = self._node(event.job_id).state.jobs[event.job_id]
                if job.mode is DependencyMode.ON_FAILURE:  # one failed parent is enough
                    assert not self.failed.isdisjoint(job.parents)
                else:
                    assert self.ended.issuperset(job.parents)
            case Purged():
                self.maybe_unknown.add(event.job_id)
                key = self.keys.pop(event.job_id)
                assert not any(key in parents for parents in self.needed.values()), "a parent was purged"
        if isinstance(event, JobTransition) and event.state.is_terminal:
            self.ended.add(event.job_id)
            if event.state in (JobState.DEAD_LETTERED, JobState.QUARANTINED):
                self.failed.add(event.job_id)
            self.needed.pop(event.job_id, None)

    def _check_reply(self, output: OutgoingReply) -> None:
        reply = output.answer
        if not isinstance(reply, EnqueueReply | InvalidReply) or reply.command_id not in self.enqueues:
            return  # a refused follow-up has the command id of its report
        self.replies[reply.command_id] += 1
        if reply.result is Result.OK:
            self.accepted.add(reply.command_id)
        assert (reply.command_id in self.accepted) is (reply.command_id in self.created)
        if reply.result is Result.UNKNOWN_PARENT:
            assert reply.message is not None
            unknown = JobId(reply.message.split()[2])
            assert unknown not in self.enqueued_before[reply.command_id] or unknown in self.maybe_unknown
        if reply.result in (Result.UNKNOWN_PARENT, Result.BATCH_NOT_OPEN):
            self.maybe_unknown.add(self.enqueues[reply.command_id])

    @invariant()
    def records_follow_from_the_log(self) -> None:
        for node in self.nodes:
            assert node.state.jobs.keys() == node.log.jobs.keys()
            for job_id, job in node.state.jobs.items():
                assert fields_of(job) == fields_of(node.log.jobs[job_id].record)
                assert len(job.open_parents) == job.parents_remaining

    def _check_finished(self) -> None:
        assert self.replies == dict.fromkeys(self.enqueues, 1)
        assert self.accepted == self.created
        for node in self.nodes:
            assert not [*node.state.pending, *node.state.deferred, *node.state.deadlines]
            for job in node.state.jobs.values():
                if (job.enqueue_command_id or "").startswith("r-") and job.batch is not None:
                    assert not job.batch.open, "a batch among follow-ups is closed"
                for parent_id in job.open_parents:
                    assert not self._node(parent_id).state.jobs[JobId(parent_id)].state.is_terminal
                self._check_dependents(job)

    def _check_dependents(self, parent: Job) -> None:
        state = self._node(parent.job_id).state
        for dependent in state.remote_by_parent.get(parent.job_id, {}).values():
            child = self._node(dependent.link.child_id).state.jobs[dependent.link.child_id]
            assert child.pending_number == dependent.link.pending_number
            assert not child.state.is_terminal
            if child.mode is not DependencyMode.ON_FAILURE or parent.job_id in child.open_parents:
                assert dependent.is_waiting == (parent.job_id in child.open_parents)


TestPartitions = PartitionsMachine.TestCase
TestPartitions.settings = settings(
    max_examples=600 if os.environ.get("TIDELOG_RANDOM") == "slow" else 60,
    stateful_step_count=80,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)


def test_the_child_of_a_refused_member_finds_no_parent() -> None:
    machine = PartitionsMachine()
    machine.begin()
    machine.enqueue("f/1", [], DependencyMode.ON_SUCCESS)
    machine.enqueue("f/2", [], DependencyMode.ON_SUCCESS)
    machine.enqueue_batch("f/1", parent="f/2", member="f/0")  # a job that is no batch has this id
    machine.enqueue("a/1", ["f/0"], DependencyMode.ON_SUCCESS)
    machine.finish()
    assert machine.keys.keys() == {"f/1", "f/2"}
