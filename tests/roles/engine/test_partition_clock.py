"""The time of a partition after a takeover."""

from tests.roles.engine.house import Clock

from tidelog.util.clock import PartitionClock


def test_a_slow_takeover_does_not_put_the_time_ahead() -> None:
    host = Clock()
    clock = PartitionClock(host)
    host.advance(14)
    last_decision = host.now  # the previous owner works until it is fenced
    host.advance(1)
    clock.continue_from(last_decision)
    assert clock() == host.now
