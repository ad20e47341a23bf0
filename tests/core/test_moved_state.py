"""The entries of a partition in another log, after a move or a restore."""

from msgspec.structs import replace
from tests.core import playing
from tests.core.test_remote_parents import CHILD, OTHER_PARENT, PARENT, PARTITIONS, Partitions

from tidelog.core.changelog import (
    InputPositions,
    Origin,
    awaited_parents,
    continues,
    misplaced_queue,
    positions_in,
    relocate,
    rewound,
    saved_position,
)
from tidelog.core.entries import POSITION_KEY
from tidelog.core.messages import LinkParent
from tidelog_events.states import JobState

THERE = InputPositions(40, 7, origin=Origin(PARTITIONS, "c", "l", "t", "s"))


def test_a_moved_partition_keeps_its_jobs_and_reads_from_the_new_offsets():
    partitions = Partitions()
    stored = partitions.of(PARENT)
    stored.state.terms = (("first", 0),)
    partitions.enqueue(PARENT)
    before = stored.changelog
    stored.changelog = relocate(before, THERE, 50)
    assert stored.restart().positions == THERE
    assert (stored.state.sequence, partitions.state(PARENT)) == (1, JobState.SCHEDULED)
    assert positions_in(stored.changelog) == InputPositions(40, 7)
    assert not continues(stored.changelog[POSITION_KEY], before[POSITION_KEY]), "an old store would be used"


def test_a_partition_without_entries_gets_a_position():
    stored = Partitions().of(PARENT)
    assert positions_in({}) is None
    stored.changelog = relocate({}, THERE, 50)
    assert stored.restart().positions == THERE
    assert (stored.state.sequence, stored.state.now, stored.state.next_pending_number) == (0, 0, 0)


def test_a_question_about_a_parent_waits_for_the_commands_that_were_moved():
    partitions = Partitions()
    partitions.enqueue(CHILD, PARENT)
    partitions.deliver(LinkParent, until=1_000)
    stored = partitions.of(PARENT)
    stored.changelog = relocate(stored.changelog, THERE, 50)
    stored.restart()
    partitions.decided(PARENT, 49)
    assert not partitions.messages
    partitions.decided(PARENT, 50)
    partitions.deliver_all()
    assert partitions.results[CHILD] == "UnknownParent"


def test_the_questions_about_parents_can_be_asked_again():
    partitions = Partitions()
    for job_id in (PARENT, OTHER_PARENT, "f/near"):
        partitions.enqueue(job_id)
    partitions.enqueue(CHILD, PARENT, OTHER_PARENT, "f/near")
    asked = [replace(message, cause_command_id=None) for message in partitions.messages]

    def awaited():
        return list(awaited_parents(partitions.of(CHILD).changelog, 0, PARTITIONS))

    assert awaited() == asked != []
    partitions.deliver_all()
    assert awaited() == asked
    partitions.do(PARENT, playing.claim("a", "w"))
    partitions.do(PARENT, playing.report("w", playing.success(PARENT)))
    partitions.deliver_all()
    assert [message.parent_id for message in awaited()] == [OTHER_PARENT]


def test_a_rewound_partition_uses_no_number_that_others_may_know():
    partitions = Partitions()
    partitions.enqueue("f/first")
    stored = partitions.of(CHILD)
    earlier = dict(stored.changelog)
    partitions.enqueue(CHILD, PARENT)
    stored.changelog = rewound(earlier)
    assert stored.restart().positions == InputPositions(0, 0)
    partitions.enqueue(CHILD, PARENT)
    lost, new = partitions.messages
    assert new.pending_number > lost.pending_number
    assert partitions.state("f/first") is JobState.SCHEDULED


def test_a_later_transaction_has_a_greater_position():
    partitions = Partitions()
    stored = partitions.of(PARENT)
    partitions.enqueue(PARENT)
    positions = [saved_position(stored.changelog[POSITION_KEY])]
    stored.commit(commands=5)
    positions.append(saved_position(stored.changelog[POSITION_KEY]))
    partitions.enqueue("a/next")
    positions.append(saved_position(stored.changelog[POSITION_KEY]))
    assert positions[0] < positions[1] < positions[2]
    assert positions[1].inputs == InputPositions(5, 0)


def test_jobs_schedules_and_settings_of_another_partition_are_noticed():
    own = ["f/job", "%f/schedule", "f", POSITION_KEY, "?a/pending", ""]
    assert misplaced_queue(own, 0, PARTITIONS) is None
    for key in ("a/job", "%a/schedule", "a"):
        assert misplaced_queue([*own, key], 0, PARTITIONS) == "a"
