"""What the engine concludes from the time between a reply without jobs and the worker's next claim."""

import pytest

from tidelog.core.state.head_start import HeadStart
from tidelog_events.commands import Claim


def lengths(*answers):
    """The head start after each answer, in ms. An answer is its time in ms, and whether it follows a miss."""
    head_start, found = HeadStart(), []
    watch = Claim(queue="q", worker_id="w", reply_to="w", lease_seconds=30_000_000, watch=True)
    for ms, is_miss in answers:
        head_start.note_reply(watch, 0, is_miss=is_miss)
        head_start.note_claim(watch, ms * 1_000)
        found.append(head_start.length // 1_000)
    return found


def test_a_late_answer_of_a_worker_that_may_have_been_busy_changes_nothing():
    assert lengths((5_000, False), (100, True), (5_000, False)) == [60, 120, 120]


def test_each_late_answer_to_a_miss_at_most_doubles_the_head_start():
    assert lengths(*[(5_000, True)] * 3) == [120, 200, 200]


@pytest.mark.parametrize("is_miss", [False, True])
def test_one_quick_answer_shortens_the_head_start(is_miss):
    assert lengths((100, True), (100, True), (60, is_miss), (8, is_miss)) == [120, 150, 90, 60]
