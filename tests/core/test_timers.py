"""`Timers`, compared with a dictionary."""

from hypothesis import given
from hypothesis import strategies as st

from tidelog.core.state.timers import Timers
from tidelog_events.instants import Instant

INSTANTS = st.integers(0, 9).map(Instant)
SETTINGS = st.tuples(st.integers(0, 3), st.none() | INSTANTS)


@given(st.lists(SETTINGS | INSTANTS, max_size=300))
def test_each_key_has_the_timer_that_was_set_last(steps: list[tuple[int, Instant | None] | Instant]) -> None:
    timers: Timers[int] = Timers()
    expected: dict[int, Instant] = {}
    for step in steps:
        if isinstance(step, tuple):
            key, due = step
            timers.set(key, due)
            expected.pop(key, None)
            if due is not None:
                expected[key] = due
        else:
            taken = sorted(key for key, due in expected.items() if due <= step)
            assert timers.take_due(step) == taken
            for key in taken:
                del expected[key]
        assert timers.first() == min(expected.values(), default=None)
