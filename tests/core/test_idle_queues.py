"""A partition forgets the queues that hold nothing."""

from tests.core.playing import cancel, claim, enqueue, pause

from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.partition import PartitionState
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command

START = 1_767_225_600 * SECOND


def test_idle_queues_are_forgotten_and_others_are_kept():
    state = PartitionState(Partition(0), partitions=1)

    def do(minute, *commands):
        now = Instant(START + minute * 60 * SECOND)
        fire_timers(state, now)
        for command in commands:
            decide(state, parse_command(command), now, (0, state.sequence))

    do(0, enqueue("ended/a"), cancel("ended/a"), claim("claimed", "w"))
    do(0, {"type": "signal", "queue": "signalled", "key": "paid"})
    do(0, enqueue("due/a"), enqueue("later/a", due_time="2030-01-01T00:00:00Z"), pause("paused"))
    do(0, enqueue("leased/a"), claim("leased", "w", lease_seconds=3600))
    do(0, enqueue("waiting/a", signal={"key": "paid"}))
    do(0, enqueue("unique/a", unique_key="k"), {"type": "pause_job", "job_id": "unique/a"})
    do(0, enqueue("held/a"), {"type": "pause_job", "job_id": "held/a"})
    for minute in range(1, 12):
        do(minute, claim("polled", "w"))
    assert set(state.queues) == {"due", "later", "paused", "leased", "waiting", "unique", "polled"}

    do(12, {"type": "resume_job", "job_id": "held/a"}, claim("held", "w"))
    assert state.jobs["held/a"].state == "Leased"
