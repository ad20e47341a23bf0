"""Random calls in one partition, with restarts and the archive. Signals and steps take their names too."""

import os
from collections import deque
from collections.abc import Callable

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule
from tests.core import playing
from tests.core.log_checker import LoggedJob
from tests.core.test_random_commands import TwinMachine

from tidelog.core.decide import receive
from tidelog.core.decision import Decision
from tidelog.core.messages import decode_message, encode_message
from tidelog.core.state.partition import PartitionState
from tidelog_events.instants import SECOND, Instant, format_instant
from tidelog_events.states import JobState
from tidelog_events.wire import WireObject

NAMES = st.sampled_from("ab")
STEP_NAMES = st.sampled_from(["a", "b", "c", "call#1:a", "call#2:a", "ended#1:a"])
JOB_IDS = st.sampled_from([f"q/{number}" for number in range(5)])
OPTIONS = st.sampled_from(
    [{}, {}, {}, {"expires_in": 3}, {"order_key": "k"}, {"unique_key": "u", "on_conflict": "Replace"}]
)
OUTCOMES = st.sampled_from(
    [
        {"outcome": "Success", "output": 7},
        {"outcome": "Failure", "error": "e", "next_due": None},
        {"outcome": "Returned"},
    ]
)


class CallMachine(TwinMachine):
    @initialize()
    def begin(self) -> None:
        super().begin()
        self.messages: deque[bytes] = deque()

    def both(self, step: Callable[[PartitionState], Decision]) -> Decision:
        decision = super().both(step)
        self.messages += map(encode_message, decision.messages)
        return decision

    @rule(data=st.data(), options=OPTIONS, rounds=st.integers(1, 4))
    def work(self, data: st.DataObject, options: WireObject, rounds: int) -> None:
        self.command(playing.enqueue("q/0", **options))
        for _ in range(rounds):
            self.command(playing.claim("q", "w", lease_seconds=10))
            for job in self.log.in_state(JobState.LEASED):
                self._run(data, self.log.jobs[job.job_id])

    def _run(self, data: st.DataObject, job: LoggedJob) -> None:
        row = playing.lease(job.record.job_id, job.record.attempt)
        step = {"type": "record_step", "worker_id": "w", **row}
        names = data.draw(st.lists(NAMES, unique=True))
        for name in names:
            number, earlier = job.steps.tries.get(name, (0, None))
            child_id = earlier.job_id if earlier and data.draw(st.booleans()) else data.draw(JOB_IDS)
            child = {"wire_name": "work", "job_id": child_id, **data.draw(OPTIONS)}
            self.command(step | {"kind": "Call", "name": f"call#{number + 1}:{name}", "value": child})
        for name in data.draw(st.lists(STEP_NAMES, max_size=1)):
            self.command(step | {"name": name})
        if drops := data.draw(st.lists(STEP_NAMES, max_size=2)):
            self.command(step | {"type": "poll_steps", "drops": drops})
        if names and data.draw(st.booleans()):
            until = format_instant(Instant(self.now + 4 * SECOND))
            first, *others = ({"kind": "Call", "name": name} for name in names)
            others += data.draw(st.sampled_from([[], [{"kind": "Signal", "name": "c"}]]))
            wait = first | {"all_calls": data.draw(st.booleans())}
            if others:
                wait["others"] = [other | {"until": until} for other in others]
            row |= {"outcome": "Returned", "next_due": until, "wait": wait}
        else:
            row |= data.draw(OUTCOMES)
        self.command(playing.report("w", row))

    @rule()
    def deliver(self) -> None:
        while self.messages:
            self.timers()
            raw = self.messages.popleft()
            self.both(lambda state: receive(state, decode_message(raw), self.now))  # noqa: B023

    @rule(data=st.data(), kind=st.sampled_from(["requeue"] * 3 + ["cancel", "purge", "signal_job"]))
    def control(self, data: st.DataObject, kind: str) -> None:
        name = data.draw(STEP_NAMES)
        fields = {
            "requeue": data.draw(st.sampled_from([{}, {"from_step": name}, {"fresh": True}])),
            "signal_job": {"name": name},
        }
        job_id = data.draw(st.sampled_from([*self.log.jobs] or ["q/0"]))
        self.command({"type": kind, "job_id": job_id, **fields.get(kind, {})})

    @invariant()
    def each_caller_waits_for_a_live_child(self) -> None:
        for job_id, job in self.log.jobs.items():
            calls, journal = job.steps.open_calls, self.stored.state.jobs[job_id].journal
            assert self.stored.state.jobs[job_id].open_calls() == calls
            assert journal is None or bool(journal.reserved) is bool(calls)
            if job.record.state not in (JobState.SUCCEEDED, JobState.CANCELLED):
                assert not any(self.log.jobs[c.job_id].record.state.is_terminal for c in calls.values())
            if (wait := job.record.wait) is not None and job.record.due_time > self.now + 4 * SECOND:
                assert any(each.name in calls for each in wait.named), "nothing can end its wait"


TestCalls = CallMachine.TestCase
TestCalls.settings = settings(
    max_examples=1_000 if os.environ.get("TIDELOG_RANDOM") == "slow" else 25,
    stateful_step_count=30,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
