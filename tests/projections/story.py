"""Events as an engine writes them: the core decides the commands of a test, on virtual time."""

import random
from collections.abc import Sequence as SequenceOf

from tidelog.core.changelog import InputPositions, position_change, take_changes
from tidelog.core.decide import decide, end_parked_waits, fire_timers
from tidelog.core.decision import Decision
from tidelog.core.state.partition import PartitionState
from tidelog.log.port import NewRecord
from tidelog.log.topics import Topics
from tidelog_events.codec import encode_transition
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import LAST_INSTANT, SECOND, Instant, format_instant, parse_instant
from tidelog_events.jsontext import Json
from tidelog_events.parsing import parse_command
from tidelog_events.states import JobState
from tidelog_events.transitions import Transition
from tidelog_projections.tables.position import EventBatch, LoggedEvent

START = parse_instant("2026-01-01T00:00:00Z")
HOUR = 3_600
DAY = 24 * HOUR
PARTITION = Partition(0)
JOB = JobId("default/job")


def at_start() -> Instant:
    """A projector's clock. For it, all events are recent."""
    return START


class Story:
    """One partition that executes commands. Methods return the events of that step."""

    def __init__(self, partition: Partition = PARTITION) -> None:
        # With one partition in total, every queue is in this one.
        self.state = PartitionState(partition, 1, now=START)
        self.events: list[Transition] = []
        self.commands = 0
        self._taken = 0

    def do(self, type_: str, **fields: Json) -> list[Transition]:
        """Send a command."""
        self.commands += 1
        command = parse_command({"type": type_, "command_id": f"command-{self.commands}", **fields})
        return self._keep(decide(self.state, command, self.state.now, (self.commands,)))

    def enqueue(self, job_id: str = "default/job", **fields: Json) -> list[Transition]:
        """Enqueue a job of the type `work`."""
        return self.do("enqueue", **{"job_id": job_id, "wire_name": "work", **fields})

    def claim(
        self, queue: str = "default", max_jobs: int = 1, worker_id: str = "worker-1", **fields: Json
    ) -> list[Transition]:
        """Claim jobs for ten minutes."""
        return self.do(
            "claim", queue=queue, max_jobs=max_jobs, worker_id=worker_id, lease_seconds=600, **fields
        )

    def report(
        self, job_id: str = "default/job", outcome: str = "Success", **fields: Json
    ) -> list[Transition]:
        """Report an outcome for the worker that runs the job."""
        job = self.state.jobs[JobId(job_id)]
        row: dict[str, Json] = {"job_id": job_id, "attempt": job.attempt, "outcome": outcome, **fields}
        return self.do("report", worker_id=job.lease_owner, outcomes=[row])

    def pass_time(self, seconds: float, *, outage: bool = False) -> list[Transition]:
        """Let time pass. Timers fire when they are due or, during an outage of the engine, at its end."""
        events: list[Transition] = []
        until = Instant(self.state.now + round(seconds * SECOND))
        while (due := self.state.next_timer()) is not None and due <= until:
            now = until if outage else due
            fired = fire_timers(self.state, now)
            events += self._keep(fired)
            if not fired.outputs:
                events += self._keep(end_parked_waits(self.state, now))
        self.state.now = until
        return events

    def take(self) -> list[Transition]:
        """The events since the last call."""
        events = self.events[self._taken :]
        self._taken = len(self.events)
        return events

    def changelog(self, topics: Topics, now: Instant = LAST_INSTANT) -> list[NewRecord]:
        """The records of the state topic that are due by `now`, since the last call."""
        self.state.checkpoint(now, room=1 << 40)
        positions = position_change(self.state, InputPositions(commands=self.commands, links=0))
        return [
            NewRecord(topics.state, self.state.partition, change.key.encode(), change.value)
            for change in (*take_changes(self.state), positions)
        ]

    def _keep(self, decision: Decision) -> list[Transition]:
        events = [output for output in decision.outputs if isinstance(output, Transition)]
        self.events += events
        return events


def batch_of(events: SequenceOf[Transition]) -> EventBatch:
    """A batch of consecutive events. The offset of each is its sequence."""
    entries = [LoggedEvent(event.sequence, event) for event in events]
    return EventBatch(events[0].partition, entries, events[-1].sequence + 1)


def records_of(events: SequenceOf[Transition], topics: Topics) -> list[NewRecord]:
    """The records of these events."""
    return [
        NewRecord(topics.transitions, event.partition, event.record_key.encode(), encode_transition(event))
        for event in events
    ]


_QUEUES = ("alpha", "beta")
_KEYS = tuple(f"job-{number}" for number in range(12))
_TAGS: tuple[Json, ...] = ("red", "nul\0tag", {"tenant": "acme"}, {"tenant": "nul\0"}, "nul␀tag")


def random_story(seed: int, steps: int, story: Story | None = None) -> Story:
    """Send random commands, to a new story or to this one. Ids are reused after purges."""
    story = story or Story()
    choose = random.Random(seed)  # noqa: S311
    actions = (
        (_enqueue, 8),
        (_claim, 8),
        (_report, 10),
        (_on_a_job, 4),
        (_on_steps, 5),
        (_on_a_queue, 2),
        (_on_a_schedule, 2),
        (_pass_time, 3),
    )
    for _ in range(steps):
        action = choose.choices([action for action, _ in actions], [weight for _, weight in actions])[0]
        action(story, choose)
    return story


def _job_id(choose: random.Random) -> str:
    return f"{choose.choice(_QUEUES)}/{choose.choice(_KEYS)}"


def _enqueue(story: Story, choose: random.Random) -> None:
    known = sorted(story.state.jobs)
    parents = choose.sample(known, min(len(known), choose.choice([0, 0, 1, 3])))
    story.enqueue(
        _job_id(choose),
        order_key=None if parents else choose.choice([None, None, "a"]),
        expires_in=choose.choice([None, None, None, 30]),
        wire_name=choose.choice(["work", "nul\0name"]),
        payload={"text": "x\0y", "big": 10**30},
        parents=parents,
        mode=choose.choice(["OnSuccess", "OnAnyTerminal"]),
        tags=choose.sample(_TAGS, choose.choice([0, 1, 3])),
        retry=choose.choice([None, {}, *({"max_attempts": count, "delays": [1]} for count in (1, 3))]),
    )


def _claim(story: Story, choose: random.Random) -> None:
    story.claim(
        choose.choice(_QUEUES),
        max_jobs=choose.choice([1, 3]),
        worker_id=f"worker-{choose.choice('ab')}",
        policies={"work": {"max_attempts": 2, "delays": [1]}},
    )


def _report(story: Story, choose: random.Random) -> None:
    leased = [job_id for job_id, job in sorted(story.state.jobs.items()) if job.state is JobState.LEASED]
    if not leased:
        return
    job_id = choose.choice(leased)
    tags = choose.sample(_TAGS, choose.choice([0, 0, 2]))
    outcomes: tuple[dict[str, Json], ...] = (
        {"outcome": "Success", "output": {"big": 10**40}, "add_tags": tags},
        {"outcome": "Success"},
        {"outcome": "Failure", "error": "it\0broke", "failure_detail": "here\0", "add_tags": tags},
        {"outcome": "Failure", "error": "broken", "next_due": None},
        {"outcome": "Cancelled", "cause": "requested"},
        {"outcome": "Unroutable", "reason": "no handler"},
        {"outcome": "Returned"},
    )
    fields = dict(choose.choice(outcomes))
    outcome = fields.pop("outcome")
    story.report(job_id, str(outcome), **fields)


def _on_a_job(story: Story, choose: random.Random) -> None:
    command = choose.choice(["cancel", "requeue", "requeue", "revive", "skip"])
    known: list[str] = [*sorted(story.state.jobs)] or [_job_id(choose)]
    story.do(command, job_id=choose.choice(known), actor=choose.choice([None, "ann\0"]))


def _on_steps(story: Story, choose: random.Random) -> None:
    if not story.state.jobs:
        return
    job, name = story.state.jobs[choose.choice(sorted(story.state.jobs))], choose.choice("abc")
    value: Json = {"text": "x\0y", "big": 10**30}
    if job.state is JobState.LEASED:
        fence: dict[str, Json] = {"job_id": job.job_id, "worker_id": job.lease_owner, "attempt": job.attempt}
        step = choose.choice("abd")
        note: Json = {"name": step, "kind": "step", "age": 9, "error": "x\0y" * (step != "a")}
        story.do("record_step", **fence, name=step, value=value, notes=[note])
        end = format_instant(Instant(story.state.now + 5 * SECOND))
        wait: Json = {"kind": choose.choice(["Sleep", "Signal"]), "name": name}
        story.report(job.job_id, "Returned", next_due=end, wait=wait, cursor=name)
    elif job.state.is_terminal:
        names = [] if job.journal is None else list(job.journal.steps)
        story.do("requeue", job_id=job.job_id, from_step=choose.choice(names) if names else None)
    else:
        story.do("signal_job", job_id=job.job_id, name=name, payload=value, actor="ann")


def _on_a_queue(story: Story, choose: random.Random) -> None:
    queue = choose.choice(_QUEUES)
    match choose.choice(["pause_queue", "resume_queue", "resume_queue", "set_concurrency_limit", "keys"]):
        case "keys":
            story.do("set_fairness", queue=queue, fair=choose.choice([True, False]))
            story.do("set_key_rate_limit", queue=queue, limit=choose.choice([None, 3]), window_seconds=0.5)
            story.do("pause_queue", queue=queue, duration_seconds=3)
        case "set_concurrency_limit":
            story.do("set_concurrency_limit", queue=queue, limit=choose.choice([None, 3, 5]), actor="bob")
        case control:
            story.do(control, queue=queue, actor="bob\0")


def _on_a_schedule(story: Story, choose: random.Random) -> None:
    schedule_id = f"{choose.choice(_QUEUES)}/every-{choose.choice('ab')}"
    pause = choose.choice(["pause_schedule", "resume_schedule"])
    match choose.choice(
        ["put_schedule", "put_schedule", "put_schedule", "trigger_schedule", "remove_schedule", pause]
    ):
        case "put_schedule":
            story.do(
                "put_schedule",
                schedule_id=schedule_id,
                cron=choose.choice(["0 */6 * * *", "30 3 * * *", "0 0 L * *"]),
                time_zone=choose.choice(["UTC", "Europe/Berlin"]),
                wire_name="nul\0name",
                payload={"text": "x\0y", "big": 10**30},
                tags=choose.sample(_TAGS, 2),
                catch_up=choose.choice(["Skip", "Coalesce"]),
                no_overlap=choose.choice([True, False]),
                expires_in=choose.choice([None, 0.5]),
                cancel_at_deadline=schedule_id.endswith("a"),
                actor=choose.choice([None, "ann\0"]),
            )
        case other:
            story.do(other, schedule_id=schedule_id, actor="bob\0")


def _pass_time(story: Story, choose: random.Random) -> None:
    seconds = choose.choice([1, 1, 1, 5, 5, 60, 60, 1_000, DAY, 15 * DAY])
    story.pass_time(seconds, outage=choose.random() < 0.3)
