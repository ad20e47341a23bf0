"""Parents in other partitions, with messages in the orders that matter (docs/architecture.md)."""

from collections import deque

from tests.core import playing
from tests.core.stored import StoredPartition

from tidelog.core.decide import commands_decided, decide, fire_timers, receive
from tidelog.core.decision import Decision, OutgoingReply
from tidelog.core.messages import ParentLinked, PartitionMessage, target_of
from tidelog.log.port import MAX_RECORD_BYTES
from tidelog_events.identity import JobId, partition_of, queue_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.replies import Reply
from tidelog_events.states import JobState
from tidelog_events.wire import WireObject

PARTITIONS = 3
# Queue a is in partition 1, b in 2, f in 0.
PARENT, OTHER_PARENT, CHILD = "a/p", "b/p", "f/c"
DAY = 24 * 3_600


class Partitions:
    """Three partitions. The test delivers the messages between them.

    Attributes:
        results: the result of each command by its id. For an enqueue that is the job id.
    """

    def __init__(self) -> None:
        self.now = Instant(0)
        self.partitions = [StoredPartition(number, PARTITIONS) for number in range(PARTITIONS)]
        self.messages: deque[PartitionMessage] = deque()
        self.results: dict[str | None, str] = {}

    def of(self, job_id: str) -> StoredPartition:
        return self.partitions[partition_of(queue_of(JobId(job_id)), PARTITIONS)]

    def do(self, job_id: str, command: WireObject) -> None:
        """Decide a command in the partition of a job."""
        self._take(decide(self.of(job_id).state, parse_command(command), self.now, (1,)))

    def enqueue(self, job_id: str, *parents: str, **fields: object) -> None:
        self.do(job_id, playing.enqueue(job_id, parents=list(parents), command_id=job_id, **fields))

    def deliver(self, kind: type[PartitionMessage] = PartitionMessage, *, until: int | None = None) -> None:
        """Deliver the first message of a kind."""
        message = next(message for message in self.messages if isinstance(message, kind))
        self.messages.remove(message)
        state = self.partitions[target_of(message, PARTITIONS)].state
        self._take(receive(state, message, self.now, until=until))

    def deliver_all(self) -> None:
        while self.messages:
            self.deliver()

    def wait(self, seconds: int) -> None:
        self.now = Instant(self.now + seconds * SECOND)
        for partition in self.partitions:
            self._take(fire_timers(partition.state, self.now))

    def restart(self) -> None:
        for partition in self.partitions:
            partition.restart()

    def decided(self, job_id: str, offset: int) -> None:
        """The partition of a job has decided its commands before an offset."""
        self._take(commands_decided(self.of(job_id).state, self.now, offset))

    def state(self, job_id: str) -> JobState | None:
        job = self.of(job_id).state.jobs.get(JobId(job_id))
        return None if job is None else job.state

    def _take(self, decision: Decision) -> None:
        self.partitions[decision.state.partition].commit()
        self.messages.extend(decision.messages)
        for output in decision.outputs:
            if isinstance(output, OutgoingReply) and isinstance(output.answer, Reply):
                self.results[output.answer.command_id] = output.answer.result


def test_a_parent_may_end_while_the_enqueue_waits_for_another_one() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    partitions.enqueue(OTHER_PARENT)
    partitions.enqueue(CHILD, PARENT, OTHER_PARENT)
    partitions.deliver()
    partitions.deliver(ParentLinked)
    partitions.do(PARENT, playing.cancel(PARENT))
    partitions.restart()
    partitions.deliver_all()
    job = partitions.of(CHILD).state.jobs[JobId(CHILD)]
    assert (job.state, job.terminal_cause) == (JobState.CANCELLED, "parent-failure:Cancelled")
    assert partitions.results[CHILD] == "Ok"


def test_a_job_waits_only_for_the_parents_that_have_not_ended() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    partitions.enqueue(OTHER_PARENT)
    partitions.do(PARENT, playing.cancel(PARENT))
    partitions.enqueue(CHILD, PARENT, OTHER_PARENT, mode="OnAnyTerminal")
    partitions.deliver_all()
    job = partitions.of(CHILD).state.jobs[JobId(CHILD)]
    assert (job.parents_remaining, list(job.open_parents)) == (1, [OTHER_PARENT])


def test_a_rejected_child_does_not_keep_its_parents() -> None:
    partitions = Partitions()
    for parent in (PARENT, "f/p"):
        partitions.enqueue(parent)
    partitions.enqueue(CHILD, PARENT, "f/p", "b/unknown")
    partitions.deliver_all()
    assert (partitions.state(CHILD), partitions.results[CHILD]) == (None, "UnknownParent")
    for parent in (PARENT, "f/p"):
        partitions.do(parent, playing.cancel(parent))
    partitions.wait(DAY)
    assert (partitions.state(PARENT), partitions.state("f/p")) == (None, None)


def test_a_parent_is_unknown_only_after_the_commands_before_the_message() -> None:
    partitions = Partitions()
    for child in ("f/1", "f/2"):
        partitions.enqueue(child, PARENT)
    partitions.deliver(until=7)
    partitions.deliver(until=8)
    partitions.restart()
    partitions.decided(PARENT, 6)
    partitions.deliver_all()
    assert partitions.results == {}
    partitions.decided(PARENT, 7)
    partitions.enqueue(PARENT)
    partitions.decided(PARENT, 8)
    partitions.deliver_all()
    assert partitions.results == {"f/1": "UnknownParent", PARENT: "Ok", "f/2": "Ok"}


def test_commands_about_a_pending_job_are_decided_after_it() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    partitions.enqueue(CHILD, PARENT)
    partitions.do(CHILD, playing.enqueue(CHILD, command_id="again"))
    partitions.do(CHILD, playing.cancel(CHILD, command_id="cancel"))
    partitions.restart()
    assert partitions.results == {PARENT: "Ok"}
    partitions.deliver_all()
    assert partitions.results == {
        PARENT: "Ok",
        CHILD: "Ok",
        "again": "Duplicate",
        "cancel": "CancelledImmediately",
    }


def test_the_entry_of_a_pending_job_is_never_too_large() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    for number in range(20):
        command = playing.enqueue(CHILD, parents=[PARENT], payload="x" * 60_000, command_id=f"c{number}")
        partitions.do(CHILD, command)
    partitions.restart()
    assert max(map(len, partitions.of(CHILD).changelog.values())) < MAX_RECORD_BYTES
    partitions.deliver_all()
    assert sorted(partitions.results.values()) == ["Duplicate"] * 19 + ["Ok"] * 2


def test_a_chain_of_pending_jobs_is_created_from_its_root() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    chain = [CHILD, "f/grandchild", "b/great-grandchild"]
    for parent, child in zip([PARENT, *chain], chain, strict=False):
        partitions.enqueue(child, parent)
    partitions.restart()
    partitions.deliver_all()
    assert [partitions.state(job_id) for job_id in chain] == [JobState.AWAITING_PARENT] * 3


def test_pending_jobs_that_name_each_other_are_rejected_after_30_seconds() -> None:
    partitions = Partitions()
    partitions.enqueue("a/1", "b/1")
    partitions.enqueue("b/1", "a/1")
    partitions.deliver_all()
    assert partitions.results == {}
    partitions.wait(30)
    partitions.deliver_all()
    assert partitions.results == {"a/1": "UnknownParent", "b/1": "UnknownParent"}


def test_the_jobs_of_a_workflow_wait_for_a_partition_that_is_behind() -> None:
    partitions = Partitions()
    chain = ["a/import:read", "b/import:check", "f/import:write", "f/import:report"]
    for number, job_id in enumerate(chain):
        partitions.enqueue(job_id, *chain[:number][-1:], workflow_id="import")
    partitions.wait(3_600)
    partitions.deliver_all()
    assert partitions.results == dict.fromkeys(chain, "Ok")


def test_a_parent_is_kept_until_its_dependent_has_ended_also_after_a_requeue() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    partitions.enqueue(CHILD, PARENT, mode="OnAnyTerminal")
    partitions.deliver_all()
    partitions.do(PARENT, playing.cancel(PARENT))
    partitions.deliver_all()
    partitions.do(CHILD, playing.claim("f", "w"))
    partitions.do(CHILD, playing.report("w", playing.dead(CHILD)))
    partitions.deliver_all()
    partitions.do(CHILD, playing.requeue(CHILD))
    partitions.deliver_all()
    partitions.do(PARENT, {"type": "purge", "job_id": PARENT})  # or the failure would keep it anyway
    partitions.wait(2 * DAY)
    partitions.restart()
    assert (partitions.state(PARENT), partitions.state(CHILD)) == (JobState.CANCELLED, JobState.SCHEDULED)
    partitions.do(CHILD, playing.cancel(CHILD))
    partitions.deliver_all()
    partitions.wait(0)
    assert partitions.state(PARENT) is None


def test_late_messages_about_an_earlier_job_with_the_same_id_are_ignored() -> None:
    partitions = Partitions()
    partitions.enqueue(CHILD, PARENT)
    partitions.deliver()
    unknown = partitions.messages[0]
    partitions.deliver_all()
    assert partitions.results[CHILD] == "UnknownParent"

    partitions.restart()
    partitions.enqueue(PARENT)
    partitions.enqueue(CHILD, PARENT)
    partitions.messages.appendleft(unknown)
    partitions.deliver_all()
    assert partitions.results[CHILD] == "Ok"
    partitions.do(CHILD, playing.cancel(CHILD))
    partitions.wait(DAY)  # the child is purged
    ended = list(partitions.messages)
    partitions.messages.clear()

    partitions.enqueue(CHILD, PARENT)
    partitions.deliver_all()
    partitions.messages.extend(ended)
    partitions.deliver_all()
    assert partitions.state(CHILD) is JobState.AWAITING_PARENT
    partitions.do(PARENT, playing.cancel(PARENT))
    partitions.deliver_all()
    assert partitions.state(CHILD) is JobState.CANCELLED


def test_each_dependent_has_its_own_entry() -> None:
    """A parent may have thousands."""
    partitions = Partitions()
    partitions.enqueue(PARENT)
    for number in range(100):
        partitions.enqueue(f"f/{number}", PARENT)
    partitions.deliver_all()
    partitions.restart()
    assert max(map(len, partitions.of(PARENT).changelog.values())) < 1_000


def test_parents_keep_the_order_of_the_command() -> None:
    """`tidelog rebuild` writes them to Postgres in this order."""
    partitions = Partitions()
    for parent in (PARENT, OTHER_PARENT, "f/p"):
        partitions.enqueue(parent)
    orders = [("f/p", OTHER_PARENT, PARENT), (PARENT, "f/p", OTHER_PARENT), (OTHER_PARENT, PARENT, "f/p")]
    for number, parents in enumerate(orders):
        partitions.enqueue(f"f/{number}", *parents)
        partitions.deliver_all()
    partitions.restart()
    jobs = partitions.of(CHILD).state.jobs
    assert [tuple(jobs[JobId(f"f/{number}")].parents) for number in range(3)] == orders


def test_a_follow_up_that_arrives_twice_is_created_once_and_keeps_its_parent() -> None:
    partitions = Partitions()
    partitions.enqueue(PARENT)
    partitions.do(PARENT, playing.claim("a", "w"))
    follow_up = {"job_id": CHILD, "wire_name": "work", "parents": [PARENT]}
    partitions.do(PARENT, playing.report("w", playing.success(PARENT, follow_ups=[follow_up])))
    [message] = partitions.messages
    partitions.messages.append(message)
    partitions.deliver()
    partitions.restart()
    partitions.deliver()
    assert not partitions.messages, "the parent would be told that its dependent has ended"
    assert (partitions.state(CHILD), partitions.of(CHILD).state.sequence) == (JobState.SCHEDULED, 1)


def test_a_follow_up_is_refused_if_a_pending_enqueue_of_another_type_has_its_id() -> None:
    partitions = Partitions()
    for parent in (PARENT, OTHER_PARENT):
        partitions.enqueue(parent)
    partitions.do(PARENT, playing.claim("a", "w"))
    success = playing.success(PARENT, follow_ups=[{"job_id": CHILD, "wire_name": "receipt"}])
    partitions.do(PARENT, playing.report("w", success, command_id="report"))
    partitions.enqueue(CHILD, OTHER_PARENT)
    partitions.deliver_all()
    assert (partitions.results["report"], partitions.results[CHILD]) == ("Invalid", "Ok")


def test_a_takeover_keeps_the_order_in_which_dependents_are_released() -> None:
    partitions, children = Partitions(), [f"f/{number}" for number in range(12)]
    partitions.enqueue(PARENT)
    for child in children:
        partitions.enqueue(child, PARENT, mode="OnAnyTerminal")
    partitions.deliver_all()
    partitions.restart()
    partitions.do(PARENT, playing.cancel(PARENT))
    assert [message.child_id for message in partitions.messages] == children
