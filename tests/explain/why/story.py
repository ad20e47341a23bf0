"""Random scripts that run through the core, whose state in each second is the truth about a timeline."""

import random
from collections import Counter, defaultdict

import orjson
from tests.admin.doctor.local import PARTITIONS, QUEUES
from tests.core import playing

from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.partition import PartitionState
from tidelog_events.instants import SECOND, Instant, format_instant, parse_instant
from tidelog_events.parsing import parse_command, read_object
from tidelog_events.transitions import Transition

QUEUE = QUEUES[0]
START = parse_instant("2026-01-01T00:00:00Z")
WAITS = {"Snooze": "snoozed", "Sleep": "sleeping", "Signal": "signal", "Call": "call"}


class Story:
    """A random script. Everything happens at whole seconds, so a look after each one misses nothing."""

    def __init__(self, seed, *, has_rates=True, seconds=150):
        self.chance, self.has_rates = random.Random(seed), has_rates  # noqa: S311
        self.state = PartitionState(0, PARTITIONS, now=START)
        self.events = []
        self.truth = defaultdict(Counter)
        self.holders = defaultdict(lambda: defaultdict(Counter))
        self.reason, self.started, self.ended = {}, set(), Counter()
        for second in range(seconds):
            self.now = Instant(START + second * SECOND)
            running = self.running()
            self.record(fire_timers(self.state, self.now))
            self.reason |= {job.job_id: "backoff" for job in running if job.state != "Leased"}
            for _ in range(self.chance.randrange(3)):
                self.act()
            self.look()
        self.now = Instant(self.now + SECOND)

    def record(self, decision):
        self.events += [each for each in decision.outputs if isinstance(each, Transition)]

    def send(self, command):
        parsed = parse_command(read_object(orjson.dumps(command)))
        before = len(self.events)
        self.record(decide(self.state, parsed, self.now, (before,)))
        self.started |= {job.job_id for job in self.running()}
        return len(self.events) > before

    def running(self):
        return [job for job in self.state.jobs.values() if job.state == "Leased"]

    def soon(self, least=0):
        return format_instant(self.now + self.chance.randint(least, 12) * SECOND)

    def act(self):
        actions = [self.enqueue, self.claim, self.report, self.set_queue, self.change_job]
        self.chance.choices(actions, [4, 7, 5, 2, 2])[0]()

    def enqueue(self):
        pick, known = self.chance.choice, list(self.state.jobs)
        job_id = f"{QUEUE}/{len(known)}"
        batches = [job.job_id for job in self.state.jobs.values() if job.batch]
        gates = [{}, {}, {}, {"order_key": "o"}, {"signal": {"key": "go"}}, {"batch": True}]
        gates += [{"parents": known[-2:]}, {"member_of": pick(batches or [None])}]
        fields = {"concurrency_key": pick(["a", "a", "b", None]), "due_time": pick([None, self.soon(-2)])}
        fields |= {"priority": pick([2, 2, 4]), "expires_in": pick([None, None, 60]), **pick(gates)}
        if self.send(playing.enqueue(job_id, **fields)):
            self.reason[job_id] = "delayed"
            if fields["due_time"] and (late := self.now - parse_instant(fields["due_time"])) > 0:
                self.truth[job_id]["before", "late_enqueue", None] = late

    def claim(self):
        self.send(playing.claim(QUEUE, "w", lease_seconds=self.chance.choice([5, 40, 400])))

    def report(self):
        if not self.running():
            return
        job = self.chance.choice(self.running())
        kind = self.chance.choice(list(WAITS))
        wait = {"kind": kind, "name": None if kind == "Snooze" else f"n{len(self.events)}"}
        outcome, reason = self.chance.choice(
            [
                *[({"outcome": "Success"}, None)] * 3,
                ({"outcome": "Failure", "error": "e", "next_due": self.soon()}, "backoff"),
                ({"outcome": "Failure", "error": "e", "next_due": None}, None),
                ({"outcome": "Returned", "next_due": self.soon(), "pause_queue": self.has_rates}, "backoff"),
                ({"outcome": "Returned", "next_due": self.soon(), "wait": wait}, WAITS[kind]),
            ]
        )
        self.reason[job.job_id] = reason
        if reason == "call":
            child = {"job_id": f"{QUEUE}/{len(self.state.jobs)}", "wire_name": "child"}
            self.reason[child["job_id"]] = "delayed"
            step = {"name": f"call#1:{wait['name']}", "kind": "Call", "value": child}
            self.send(
                {"type": "record_step", "worker_id": "w", **playing.lease(job.job_id, job.attempt), **step}
            )
        self.send(playing.report("w", playing.lease(job.job_id, job.attempt, **outcome)))

    def set_queue(self):
        pick = self.chance.choice
        # All rates gain a token in three seconds, so a change leaves none that is complete between two looks.
        limit, window = pick([(1, 3), (2, 6)])
        rate = {"limit": pick([limit, limit, None]), "window_seconds": window, "burst": pick([1, 2])}
        commands = [
            playing.pause(QUEUE, actor=pick(["ann", "bob"]), duration_seconds=pick([None, 4, 9])),
            *[playing.resume(QUEUE)] * 2,
            playing.limit(QUEUE, pick([1, 2, None])),
            {"type": "set_key_limit", "limit": pick([1, 1, None])},
            {"type": "set_fairness", "fair": pick([True, False])},
            {"type": "signal", "key": "go"},
        ]
        key = {"concurrency_key": pick("ab"), **pick([{}, {"queue": "*", "partition": 0}])}
        commands += [
            {"type": "pause_key", **key, "actor": "kim", "duration_seconds": pick([None, 4])},
            *[{"type": "resume_key", **key}] * 2,
            {"type": "set_key", "concurrency_key": "a", "limit": pick([1, 2, None])},
        ]
        if self.has_rates:
            commands += [{"type": "set_rate_limit", **rate}, {"type": "set_key_rate_limit", **rate}]
            commands += [{"type": "set_key", "concurrency_key": "a", "rate": rate["limit"] and rate}]
        self.send({"queue": QUEUE, **pick(commands)})

    def change_job(self):
        if not self.state.jobs:
            return
        job = self.chance.choice(list(self.state.jobs.values()))
        kinds = [
            "pause_job",
            "resume_job",
            "reschedule",
            "cancel",
            "requeue",
            "revive",
            "close_batch",
            "skip",
        ]
        command = {"type": self.chance.choice(kinds), "job_id": job.job_id, "actor": "eve"}
        if job.wait and job.wait.kind == "Signal":
            command |= {"type": "signal_job", "name": job.wait.name}
        elif command["type"] == "reschedule":
            command["due_time"] = self.soon()
        if self.send(command) and command["type"] in ("reschedule", "requeue", "revive"):
            self.reason[job.job_id] = "delayed"
            if waited := self.ended.pop(job.job_id, 0):
                self.truth[job.job_id][self.phase(job), "ended", None] += waited

    def phase(self, job):
        return "after" if job.job_id in self.started else "before"

    def look(self):
        running = self.running()
        for job in self.state.jobs.values():
            if job.state.is_terminal:
                self.ended[job.job_id] += SECOND
                continue
            part = (self.phase(job), *self.activity(job))
            self.truth[job.job_id][part] += SECOND
            for other in running:
                has_key = other.concurrency_key == job.concurrency_key
                if part[1] in ("limit", "behind_jobs") or (part[1] == "key_limit" and has_key):
                    self.holders[job.job_id][part][other.job_id] += SECOND

    def activity(self, job):
        queue, key, reason = self.state.queue(QUEUE), job.concurrency_key, self.reason[job.job_id]
        settings, waits = queue.settings, job.state == "AwaitingParent"
        bucket = key and queue.keys.bucket(key)
        candidates = [
            (job.state == "Leased", "running", None),
            (job.due_time > self.now, reason, job.wait.name if job.wait and reason != "delayed" else None),
            (waits and job.open_parents, "parents", None),
            (waits and job.job_id in queue.signals.get("go", ()), "signal", "go"),
            (waits and job.order_key, "order_key", "o"),
            (waits, "members", None),
            (job.paused, "job_paused", "eve"),
            (settings.paused, "queue_paused", settings.paused_by),
            (key and queue.keys.is_paused(key), "key_paused", "kim"),
            (key and queue.is_full(key), "key_limit", key),
            (queue.room == 0, "limit", str(settings.limit)),
            (bucket and not bucket.tokens(self.now), "key_rate", key),
            (queue.room_at(self.now) == 0, "rate", None),
            (queue.leased, "behind_jobs", None),
            (True, "no_worker", None),
        ]
        return next((kind, subject) for applies, kind, subject in candidates if applies)

    def check(self, timeline):
        job = self.state.jobs[timeline.job_id]
        parts = {("before", part.kind, part.subject): part for part in timeline.before}
        parts |= {("after", part.kind, part.subject): part for part in timeline.after}
        found = Counter({name: part.microseconds for name, part in parts.items()})
        assert (found, timeline.gap) == (self.truth[job.job_id], None), job.job_id
        assert timeline.end == (job.terminal_at or self.now)
        assert found.total() == timeline.end - timeline.start
        late = sum(part.microseconds for part in timeline.before)
        assert timeline.started_at == (timeline.start + late if job.job_id in self.started else None)
        for name, held in self.holders[job.job_id].items():
            assert parts[name].job_count == len(held)
            assert [held[each] for each in parts[name].jobs] == sorted(held.values(), reverse=True)[:16]
        assert timeline.sentence
