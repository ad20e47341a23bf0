"""A partition with one queue, whose rates are set as users write them."""

from itertools import count

from tests.core import playing
from tests.core.stored import StoredPartition, events_without_roster

from tidelog.core.decide import decide, fire_timers
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.spellings import rate_fields
from tidelog_events.transitions import Leased


class RatedQueue(StoredPartition):
    """The queue q, on a clock that the test moves. `keys` has the concurrency key of each job."""

    def __init__(self):
        super().__init__()
        self.now = 0
        self.keys = {}
        self._numbers = count()

    def do(self, command):
        return self.see(decide(self.state, parse_command(command), Instant(self.now), (self.state.sequence,)))

    def see(self, decision):
        events = events_without_roster(decision)
        self.events += events
        return [event for event in events if isinstance(event, Leased)]

    def set_rate(self, text, name="rate"):
        fields = {"limit": None} if text is None else rate_fields(text)
        self.do({"type": f"set_{name}_limit", "queue": "q", **fields})

    def enqueue(self, number, key=None):
        for _ in range(number):
            job_id = f"q/{next(self._numbers)}"
            self.keys[job_id] = key
            self.do(playing.enqueue(job_id, concurrency_key=key))

    def run(self, most=500):
        """Claims jobs, and lets them succeed. Returns their leases."""
        leases = self.do(playing.claim("q", "w", max_jobs=most))
        if leases:
            self.do(playing.report("w", *(playing.success(each.job_id, 1) for each in leases)))
        return leases

    def wait(self, seconds):
        self.now += round(seconds * SECOND)
        self.see(fire_timers(self.state, Instant(self.now)))
