"""Checks the facts from which usage is summed against the earlier events of the same job."""

from tidelog_events.states import JobState
from tidelog_events.transitions import Enqueued, JobEvent, JobTransition, Leased, Purged


class UsageChecker:
    """Follows the jobs of one partition."""

    def __init__(self):
        self._enqueues = {}
        self._leased_at = {}
        self._due_since = {}

    def see(self, event):
        if isinstance(event, Enqueued):
            self._enqueues[event.job_id] = event
        if not isinstance(event, JobEvent | Purged):
            return
        enqueue = self._enqueues[event.job_id]
        assert event.concurrency_key == enqueue.concurrency_key, "each event has the key of its job"
        if isinstance(event, Purged):
            del self._enqueues[event.job_id]
            return
        assert event.arrived_at is None or event.arrived_at < event.at
        if isinstance(event, JobTransition) and event is not enqueue:
            assert (event.enqueued_at, event.enqueue_sequence) == (enqueue.at, enqueue.sequence)
            self._check_durations(event)
        if isinstance(event, Leased):
            self._leased_at[event.job_id] = event.at
        self._note_due_time(event)

    def _check_durations(self, event):
        wait, work = getattr(event, "wait_seconds", None), getattr(event, "work_seconds", None)
        leased_at = self._leased_at.pop(event.job_id, None)
        if leased_at is None or getattr(event, "unstarted", False):
            assert (wait, work) == (None, None), "only an attempt has durations"
            return
        assert wait == max(event.started_at - self._due_since[event.job_id], 0), "a wait ends with the start"
        if event.TYPE == "lease_expired":
            assert work is None, "nobody has measured this work"
        else:
            assert 0 <= work <= event.at - leased_at, "no work outlasts its lease"

    def _note_due_time(self, event):
        due_time = getattr(event, "due_time", None)
        if due_time is None or event.state is not JobState.SCHEDULED:
            return
        if getattr(event, "unstarted", False) and due_time <= event.at:
            return
        arrived_at = event.arrived_at or event.at
        self._due_since[event.job_id] = arrived_at if due_time == event.at else max(due_time, arrived_at)
