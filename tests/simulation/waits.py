"""Checks by the true time that no wait of a handler ends early, whatever the clocks say."""

from tests.torture.jobs import Kind

from tidelog_events.instants import SECOND

_ROUNDING_SECONDS = 0.001


class Waits:
    """A wait counts from the grant of the attempt that began it, since a grant may take long to arrive.

    Args:
        true_time: returns seconds since 1970.
        skew: how wrong the clocks are that engines may believe. The clocks of workers excuse nothing.
        report: gets each problem.
    """

    def __init__(self, true_time, skew, report):
        self._true_time, self._report = true_time, report
        self._tolerance = skew / SECOND + _ROUNDING_SECONDS
        self._granted_at, self._ends = {}, {}

    def granted(self, event):
        self._granted_at[event.job_id, event.sequence] = event.at / SECOND

    def begin(self, ctx, name, seconds):
        if f"/{Kind.STEERED}." not in ctx.job_id:  # an operator may end its waits
            self._ends.setdefault((ctx.job_id, name), self._granted_at[ctx.job_id, ctx.lease] + seconds)

    def end(self, ctx, name):
        if (early := self._ends.get((ctx.job_id, name), 0) - self._true_time()) > self._tolerance:
            self._report(f"the wait {name} of {ctx.job_id} ended {early:.3f} s early")
