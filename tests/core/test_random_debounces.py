"""Debounces and replacements under random changes, edits, failures and takeovers.

The model is written from docs/how-to/keys.md. `LogChecker` adds the rules of dependents and of retention.
"""

import random
from collections import defaultdict
from dataclasses import dataclass

import pytest
from tests.core import playing
from tests.core.stored import events_of
from tests.core.test_random_commands import TwinMachine

from tidelog_events.instants import SECOND, format_instant, later
from tidelog_events.states import JobState
from tidelog_events.transitions import (
    Cancelled,
    Enqueued,
    JobEvent,
    JobPaused,
    JobResumed,
    Leased,
    PurgeRequested,
    Released,
    StepRecorded,
)

QUIET, AT_MOST = 3, 10
TENANTS = {"ann": "acme", "bob": "acme", "cy": "zeta", "price": "shop"}
PLAIN = "price"
"""The key whose jobs have "Replace" and no debounce."""
ACTIONS = [None] * 6 + ["step", "step", "unstarted", "Returned", "Failure", "Success", "Success"]


@dataclass
class Work:
    """A job that has not ended. `changes` are the ids of all changes that it covers, and its own is last."""

    changes: list[str]
    due: int
    until: int | None
    priority: int
    is_touched: bool = False
    is_half_done: bool = False
    is_paused: bool = False
    attempt: int | None = None
    """The attempt that runs."""
    has_successor: bool = False

    @property
    def job_id(self):
        return self.changes[-1]

    @property
    def is_replaceable(self):
        if self.until is not None:
            return not self.is_touched
        return self.attempt is None and not self.is_half_done


class Day(TwinMachine):
    """Three engines decide each command: one that runs on, and two that have taken over."""

    def start(self, seed):
        self.begin()
        self.rng = random.Random(seed)  # noqa: S311
        self.lines = defaultdict(list)
        """The jobs of each key that have not ended, the oldest first."""
        self.key_of = {}
        self.to_replace = set()
        self.ends = {}
        """How the run of each change has ended."""
        self.dependents = {}
        self.command({"type": "set_key_limit", "queue": "q", "limit": 1})

    def both(self, step):
        decision = super().both(step)
        for event in events_of(decision):
            if not isinstance(event, JobEvent) or isinstance(event, PurgeRequested):
                continue
            if event.job_id in self.key_of:
                self.see(event, self.lines[self.key_of[event.job_id]])
            elif isinstance(event, Enqueued | Released | Cancelled):
                self.see_dependent(event)
        if not decision.outputs:  # the model may be one command ahead
            return decision
        assert not self.to_replace
        waiting = [parent for parent in self.dependents.values() if parent in self.ends]
        assert not waiting, "the end of a run resolves the dependents of its changes"
        return decision

    def see(self, event, line):
        if isinstance(event, Cancelled) and event.terminal_cause.startswith("replaced-by:"):
            self.to_replace.remove(event.job_id)
            return
        [work] = [each for each in line if each.job_id == event.job_id]
        if isinstance(event, Enqueued):
            expected = work.due, work.until, work.priority
            assert (event.due_time, event.debounce_until, event.priority) == expected
            return
        work.is_touched = True
        work.is_half_done |= isinstance(event, StepRecorded)
        work.attempt = event.attempt if event.state is JobState.LEASED else None
        work.due = work.due if getattr(event, "due_time", None) is None else event.due_time
        if isinstance(event, JobPaused | JobResumed):
            work.is_paused = isinstance(event, JobPaused)
        if isinstance(event, Leased):
            assert work is line[0], "a job waits for all older ones"
            assert work.due <= event.at
            assert not work.is_paused
        if event.state.is_terminal:
            line.remove(work)
            self.ends |= dict.fromkeys(work.changes, event.state)
        elif work.has_successor and work.is_replaceable:
            line.remove(work)
            self.to_replace.add(work.job_id)

    def see_dependent(self, event):
        if event.state is not JobState.AWAITING_PARENT:
            has_succeeded = self.ends[self.dependents.pop(event.job_id)] is JobState.SUCCEEDED
            assert (event.state is JobState.SCHEDULED) == has_succeeded

    def change(self, name):
        self.timers()
        job_id, line = f"q/{self.position}", self.lines[name]
        self.key_of[job_id] = name
        fields = {"concurrency_key": TENANTS[name], "retry": {"max_attempts": 2, "delays": [2]}}
        fields["priority"] = self.rng.choice([1, 2, 2, 2, 4])
        new = Work([job_id], self.now, None, fields["priority"])
        replaced = [work for work in line if work.is_replaceable]
        if name == PLAIN:
            fields |= {"unique_key": name, "on_conflict": "Replace"}
        else:
            fields["debounce"] = {"key": name, "quiet_seconds": QUIET, "at_most_seconds": AT_MOST}
            new.until = min([self.now + AT_MOST * SECOND, *(work.until for work in replaced)])
            new.due = min(self.now + QUIET * SECOND, new.until)
            new.priority = max(work.priority for work in [new, *replaced])
            new.changes[:0] = [change for work in replaced for change in work.changes]
        self.to_replace |= {work.job_id for work in replaced}
        line[:] = [work for work in line if work not in replaced]
        for work in line:
            work.has_successor = True
        line.append(new)
        self.command(playing.enqueue(job_id, **fields))

    def depend(self):
        """Depend on any change whose run can still be found."""
        self.timers()
        changes = [
            job_id
            for job_id, job in self.log.jobs.items()
            if self.key_of.get(job_id, PLAIN) != PLAIN and (job.stand_in is not job or not job.replaced_by)
        ]
        if changes:
            job_id = f"r/{self.position}"
            self.dependents[job_id] = self.rng.choice(changes)
            self.command(playing.enqueue(job_id, parents=[self.dependents[job_id]]))

    def finish_dependents(self):
        self.command(playing.claim("r", "v", max_jobs=99))
        rows = [playing.success(job.job_id) for job in self.log.in_state(JobState.LEASED, "r")]
        if rows:
            self.command(playing.report("v", *rows))

    def edit(self):
        """An operator changes a job, or purges any one."""
        job_ids = [work.job_id for line in self.lines.values() for work in line if work.attempt is None]
        kind = self.rng.choice(["pause_job", "reschedule", "cancel", "purge", "purge"])
        if kind == "purge":
            job_ids = [job_id for job_id in self.log.jobs if job_id in self.key_of]
        if job_ids:
            self.command({"type": kind, "job_id": self.rng.choice(job_ids)})

    def resume_all(self):
        for job_id in [work.job_id for line in self.lines.values() for work in line if work.is_paused]:
            self.command({"type": "resume_job", "job_id": job_id})

    def running(self):
        return [line[0] for line in self.lines.values() if line and line[0].attempt is not None]

    def claim(self):
        self.command(playing.claim("q", "w", max_jobs=9, lease_seconds=6))
        busy = {TENANTS[self.key_of[work.job_id]] for work in self.running()}
        for name, line in self.lines.items():
            if line and TENANTS[name] not in busy:
                assert line[0].is_paused or line[0].due > self.now, f"{name} is overdue"

    def work(self, work, action):
        """Without an action the worker is slow, or has crashed, and its lease may expire."""
        row = playing.lease(work.job_id, work.attempt)
        match action:
            case "step":
                self.command({"type": "record_step", "worker_id": "w", "name": "step", **row})
            case "unstarted":
                self.command(playing.report("w", row | {"outcome": "Returned", "unstarted": True}))
            case "Returned":
                snooze = {"outcome": "Returned", "next_due": format_instant(later(self.now, 4 * SECOND))}
                self.command(playing.report("w", row | snooze))
            case "Failure":
                self.command(playing.report("w", row | {"outcome": "Failure", "error": "e"}))
            case "Success":
                self.command(playing.report("w", row | {"outcome": "Success"}))

    def second(self, rates, actions):
        for name, rate in rates.items():
            if self.rng.random() < rate:
                self.change(name)
        if rates:
            for act, rate in [(self.depend, 0.4), (self.edit, 0.3), (self.finish_dependents, 0.05)]:
                if self.rng.random() < rate:
                    act()
        if not rates or self.rng.random() < 0.2:
            self.resume_all()
        self.claim()
        for work in self.running():
            self.work(work, self.rng.choice(actions))
        if self.rng.random() < 0.1:
            self.restart()
        self.skip_time(SECOND)


@pytest.mark.parametrize("seed", range(10))
def test_each_change_gets_a_run_in_time_and_in_order(seed):
    day = Day()
    day.start(seed)
    try:
        for _ in range(3):
            rates = {name: day.rng.choice([0, 0.2, 0.7]) for name in TENANTS}
            for _ in range(25):
                day.second(rates, ACTIONS)
        for _ in range(3 * AT_MOST):
            day.second({}, ["Success"])
        day.finish_dependents()
        day.skip_time(200 * SECOND)
    finally:
        day.teardown()
    assert day.ends
    assert not any(day.lines.values())
    assert not day.dependents
    assert not day.log.jobs, "all jobs are purged in the end"
