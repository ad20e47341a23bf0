"""From when and until when a host needs a deputy."""

import pytest

from tidelog.runtime.deputy_timer import DeputyTimer

PATIENCE = 10
FIRST_STAY = 30
LONGEST_STAY = 100


class Follower:
    """A process that checks its leader once a second, on a clock of its own."""

    def __init__(self):
        self.timer = DeputyTimer(PATIENCE, (FIRST_STAY, LONGEST_STAY))
        self.now = 0
        self.leader_pid = 1
        self.check(1, is_at_fault=False)

    def check(self, seconds, *, is_at_fault):
        for _ in range(seconds):
            self.now += 1
            self.timer.note_check(self.now, self.leader_pid, is_at_fault=is_at_fault)

    @property
    def needs_deputy(self):
        return self.timer.is_deputy_needed(self.now)

    def seconds_until_need_is(self, wanted, *, is_at_fault):
        for seconds in range(1_000):
            if self.needs_deputy == wanted:
                return seconds
            self.check(1, is_at_fault=is_at_fault)
        return None

    def seconds_until_deputy_starts(self):
        return self.seconds_until_need_is(True, is_at_fault=True)

    def seconds_until_deputy_stops(self):
        return self.seconds_until_need_is(False, is_at_fault=False)


@pytest.fixture
def follower():
    return Follower()


def test_a_leader_that_is_never_at_fault_gets_no_deputy(follower):
    assert follower.seconds_until_need_is(True, is_at_fault=False) is None


def test_a_deputy_starts_when_the_fault_has_outlasted_the_patience(follower):
    assert follower.seconds_until_deputy_starts() == PATIENCE + 1


def test_one_good_check_restarts_the_patience(follower):
    follower.check(PATIENCE, is_at_fault=True)
    follower.check(1, is_at_fault=False)
    assert follower.seconds_until_deputy_starts() == PATIENCE + 1


def test_each_new_leader_gets_the_whole_patience(follower):
    for follower.leader_pid in range(2, 6):
        follower.check(PATIENCE + 1, is_at_fault=True)
        assert not follower.needs_deputy
    assert follower.seconds_until_deputy_starts() == 1


@pytest.mark.parametrize("leader_pid", [0, 1], ids=["has written nothing", "has written its id"])
def test_a_leader_that_was_replaced_gives_its_successor_time_before_it_stands_in(leader_pid):
    timer = DeputyTimer(PATIENCE, (FIRST_STAY, LONGEST_STAY))
    replaced_at = 1_000  # it has led since its start, and so has never checked
    for now in range(replaced_at, replaced_at + PATIENCE + 2):
        timer.note_check(now, leader_pid, is_at_fault=True)
        assert timer.is_deputy_needed(now) == (now > replaced_at + PATIENCE)


def test_the_time_in_which_a_process_has_led_or_was_frozen_does_not_count(follower):
    follower.check(PATIENCE, is_at_fault=True)
    follower.now += PATIENCE // 2
    follower.check(1, is_at_fault=True)
    assert follower.seconds_until_deputy_starts() == PATIENCE + 1


def test_a_slightly_late_check_still_counts(follower):
    follower.check(PATIENCE, is_at_fault=True)
    follower.now += PATIENCE // 2 - 1
    assert follower.seconds_until_deputy_starts() == 1


def test_the_stay_begins_when_the_fault_ends_however_long_it_has_lasted(follower):
    follower.seconds_until_deputy_starts()
    assert follower.seconds_until_need_is(False, is_at_fault=True) is None
    assert follower.seconds_until_deputy_stops() == FIRST_STAY


def test_the_stay_doubles_with_each_new_need_up_to_its_limit(follower):
    stays = []
    for _ in range(4):
        follower.seconds_until_deputy_starts()
        stays.append(follower.seconds_until_deputy_stops())
    assert stays == [FIRST_STAY, 2 * FIRST_STAY, LONGEST_STAY, LONGEST_STAY]


def test_a_fault_that_returns_during_the_stay_extends_it_without_doubling_it(follower):
    follower.seconds_until_deputy_starts()
    follower.check(1, is_at_fault=False)
    follower.check(PATIENCE + 1, is_at_fault=True)
    assert follower.seconds_until_deputy_stops() == FIRST_STAY


def test_a_new_leader_does_not_shorten_the_stay(follower):
    follower.seconds_until_deputy_starts()
    follower.leader_pid = 2
    assert follower.seconds_until_deputy_stops() == FIRST_STAY
