"""Compares what strict handlers do and get with the log, and with their other attempts.

The *path* of a job lists the results that its handler got, in their order. The first attempt to get a result
extends the path, and every other attempt must repeat it, even one that has lost its lease. Each result comes
with the sequences of its records. It has none while its record has only gone ahead, which `ahead.py` checks.
"""

from collections import Counter
from dataclasses import replace
from itertools import takewhile
from math import inf

import orjson
from tests.torture.history import check_steps
from tests.torture.jobs import RACE
from tests.torture.undos import is_on_cancel

from tidelog import StepFailed
from tidelog_events.transitions import Leased, LeaseExpired, Requeued, StepRecorded, StepsDropped

WIRE_NAME = "programmed"
FEATURES = ("replay", "expiry after a result", "requeue after a result", "second try", "race", "lingering")


def is_programmed(event):
    return event.wire_name == WIRE_NAME


def is_race(event):
    return isinstance(event, StepRecorded) and event.name.startswith(RACE)


def audit_steps(history, *args):
    """The audit expects an attempt's number in each step, so `Replays` checks those of programs."""
    events = [e for e in history.events if not (is_programmed(e) and getattr(e, "kind", None) == "Step")]
    return check_steps(replace(history, events=events), *args)


class Replays:
    """Follows the events of the jobs that run a program.

    Attributes:
        attempts: the checks for each job id and lease.
        occurred: which of `FEATURES` the run had.
    """

    def __init__(self, report, ahead):
        self.report, self.ahead = report, ahead
        self.attempts, self.occurred = {}, set()
        self._paths, self._races = {}, {}

    def check(self, event, job):
        """`job` is as the event has left it."""
        path = self._paths.setdefault(job.key, [])
        if path and isinstance(event, LeaseExpired | Requeued):
            self.occurred.add(f"{'requeue' if isinstance(event, Requeued) else 'expiry'} after a result")
        if is_race(event):
            self._races.setdefault(job.key, set()).add(event.sequence)
        if isinstance(event, Leased):
            self.attempts[event.job_id, event.sequence] = AttemptChecks(self, event, job, path)
        elif isinstance(event, Requeued | StepsDropped):
            kept = {step.sequence for step in job.steps.steps}
            # The losers of a race that runs again get their recorded results, before all later ones.
            races = self._races.get(job.key, set())
            reopened, self._races[job.key] = min(races - kept, default=inf), races & kept
            valid = {sequence for sequence in kept if sequence < reopened}
            self._paths[job.key] = list(takewhile(lambda result: result[-1] <= valid, path))
        elif isinstance(event, StepRecorded) and event.state == "Leased":
            self.attempts[event.job_id, job.lease].recorded(event)
        elif event.state != "Leased" and self.ahead.has_lost(event.job_id, job.lease):
            self._paths[job.key] = list(takewhile(lambda result: result[-1], path))


class AttemptChecks:
    """One attempt. It can know the records of its grant, and those that were added during its lease."""

    def __init__(self, replays, leased, job, path):
        self._replays, self._leased, self._path = replays, leased, path
        self._records = {step.name: step for step in job.steps.steps}
        failures = (
            name.removeprefix("failed#").split(":", 1) for name in self._records if name.startswith("failed#")
        )
        self._tries = Counter({name: int(number) for number, name in failures})
        self._returned = {}
        self._sequences_ahead = {}
        self._results = 0

    def expect(self, holds, problem):
        if not holds:
            self._replays.report(f"{self._leased.job_id}, in lease {self._leased.sequence}, {problem}")

    def begins_try(self, name, max_tries):
        """The function of a step is called. Returns the number of the try."""
        self._tries[name] += 1
        self.expect(name not in self._records and name not in self._returned, f"ran {name} again")
        self.expect(self._tries[name] <= max_tries, f"tried {name} more than {max_tries} times")
        if self._tries[name] > 1:
            self._replays.occurred.add("second try")
        return self._tries[name]

    def returns(self, name, value):
        self._returned[name] = value
        return value

    def recorded(self, step):
        self._records[step.name] = step
        self._sequences_ahead.pop(step.name, set()).add(step.sequence)
        if is_race(step):
            self._replays.occurred.add("race")
        elif step.kind == "Step" and not (step.name.startswith("failed#") or is_on_cancel(step)):
            value = _result_in(step)
            self.expect(
                (step.name, value) in self._returned.items(),
                f"recorded {value!r}, which {step.name} did not return",
            )

    def got(self, name, result, gathered=()):
        """The handler has got a value, a race's winner, or None from a sleep, a timeout or `on_cancel`."""
        step = self._records.get(name)
        if step is None and self._replays.ahead.got(self._leased, name, result):
            self._follow(name, result, self._sequences_ahead.setdefault(name, set()))
        else:
            self._follow_record(name, result, step if step and _result_in(step) == result else None, gathered)

    def got_failure(self, error, gathered=()):
        """The handler has got the failure of a step or a call."""
        number = f"{error.attempts}:" if isinstance(error, StepFailed) else ""
        failures = (s for name, s in reversed(self._records.items()) if name.startswith(f"failed#{number}"))
        failure = next((s for s in failures if s.name.endswith(f":{error.name}")), None)
        self._follow_record(error.name, str(error), failure, gathered)

    def _follow_record(self, name, result, step, gathered):
        """A gather ends only when all of its calls have, so each of its results needs their records too."""
        others = [s for s in self._records.values() if s.name.rpartition(":")[2] in gathered]
        self.expect(step is not None, f"got {result!r} from {name}, which the log does not have")
        self._follow(name, result, {each and each.sequence for each in (step, *others)})

    def _follow(self, name, result, sequences):
        if self._results == len(self._path):
            self._path.append((name, result, sequences))
        else:
            self._replays.occurred.add("replay")
            first = self._path[self._results][:2]
            self.expect(first == (name, result), f"got {name, result} where the first run got {first}")
        self._results += 1


def _result_in(step):
    if is_on_cancel(step):
        return None
    value = None if step.kind in ("Sleep", "Timeout") else orjson.loads(bytes(step.value))
    return value["winner"] if is_race(step) else value
