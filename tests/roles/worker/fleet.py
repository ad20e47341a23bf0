"""Real drivers and the real core on virtual time.

Each command and each reply takes half a round trip. The log confirms an append sooner than that.
"""

import heapq
import itertools
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import NamedTuple

import orjson

from tidelog.core.decision import OutgoingReply
from tidelog.core.installation import Installation
from tidelog.roles.worker.announcement import Announcement
from tidelog.roles.worker.driver.announcer import Announcer
from tidelog.roles.worker.driver.driver import Driver
from tidelog.roles.worker.driver_port import Answered, Appended, Drain, Ended, LeaseKey, Start
from tidelog.roles.worker.outcomes import returned, succeeded
from tidelog.roles.worker.settings import WorkerSettings
from tidelog_events.codec import decode_reply, encode_command, encode_reply
from tidelog_events.commands import Claim, Failure
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command, read_object
from tidelog_events.replies import Grant
from tidelog_events.transitions import Leased, Returned

PARTITIONS = 4


@dataclass
class FleetWorker:
    """A worker. While `is_alive` is false it does nothing, and its replies wait for it."""

    name: str
    driver: Driver
    queues: tuple[str, ...]
    slots: int
    job_types: tuple[str, ...]
    is_alive: bool = True
    is_broken: bool = False
    """Whether all of its handlers fail."""
    lateness: float = 0.0
    """Added to each of its round trips."""
    events: list = field(default_factory=list)
    wake: float = inf
    free_since: float = 0.0
    """Since when it has had a free slot; `inf` while it has none."""


class Run(NamedTuple):
    """The start of a handler."""

    at: float
    worker: str
    grant: Grant


class Fleet:
    """An installation with workers. A job's payload is the seconds that it runs.

    A job of the type `pause` then pauses its queue for a minute.

    Attributes:
        claims: each claim that was sent, with its time.
        due, started: the times of each job.
        ran_on: the worker of each job.
        runs: each start of a handler, in order.
        waits: for each job, for how long it was due while one worker of its queue had a free slot.
    """

    def __init__(self, trip=0.008):
        self.now, self.trip = 0.0, trip
        self.runs: list[Run] = []
        self.installation = Installation(PARTITIONS, now=Instant(0))
        self.workers: dict[str, FleetWorker] = {}
        self.claims: list[tuple[float, Claim]] = []
        self.events = []
        self.due, self.started, self.ran_on, self.waits = {}, {}, {}, {}
        self._agenda, self._numbers = [], itertools.count()

    def add_worker(
        self, declared, *, job_types=("job",), announces=True, until_empty=False, max_jobs=None, **settings
    ):
        name, settings = f"w{len(self.workers)}", WorkerSettings(**settings)
        policy = settings.policy(tuple(declared))
        handlers = dict.fromkeys(job_types, JobTypeDeclaration(policy.queues[0]))
        announcement = Announcement.of(None, handlers, {})
        announcer = Announcer(announcement, name, policy.queues, settings.concurrency, PARTITIONS, print)
        driver = Driver(
            name,
            name,
            settings,
            policy,
            PARTITIONS,
            max_jobs,
            until_empty=until_empty,
            announcer=announcer if announces else None,
        )
        worker = FleetWorker(
            name, driver, policy.queues, settings.concurrency, job_types, free_since=self.now
        )
        self.workers[name] = worker
        self.tell(worker)
        return worker

    def enqueue(self, queue, seconds=0.0, *, job_type="job", **fields):
        job_id = f"{queue}/{len(self.due)}"
        self.due[job_id] = self.now
        self.command(type="enqueue", job_id=job_id, wire_name=job_type, payload=seconds, **fields)
        return job_id

    def command(self, **fields):
        self._decide([orjson.dumps(fields)])

    def stop(self, worker):
        self.tell(worker, Drain(30.0))

    def run(self, seconds):
        end = self.now + seconds
        while True:
            timer = self.installation.next_timer()
            timer = inf if timer is None else timer / SECOND
            action = self._agenda[0][0] if self._agenda else inf
            if min(timer, action) > end:
                self.now = end
                return
            self.now = max(self.now, min(timer, action))
            if timer <= action:
                self._decide([])
            else:
                heapq.heappop(self._agenda)[2]()

    def delay(self, job_id):
        return self.started.get(job_id, inf) - self.due[job_id]

    def claims_since(self, time):
        return [claim for at, claim in self.claims if at >= time]

    @property
    def leases(self):
        return Counter(event.worker_id for event in self.events if isinstance(event, Leased))

    @property
    def extra(self):
        """The jobs that were leased without a slot."""
        return [event.job_id for event in self.events if isinstance(event, Leased) and event.extra]

    @property
    def released(self):
        return [event.job_id for event in self.events if isinstance(event, Returned)]

    def tell(self, worker, *events):
        """Pass events to a worker. It takes all that come at one instant together."""
        worker.events += events
        self._wake_at(worker, self.now)

    def _at(self, time, action):
        heapq.heappush(self._agenda, (time, next(self._numbers), action))

    def _arrival(self, worker):
        return self.now + (self.trip + worker.lateness) / 2

    def _wake_at(self, worker, time):
        if time < worker.wake:
            worker.wake = time
            self._at(time, partial(self._work, worker, time))

    def _work(self, worker, time):
        if worker.wake != time:
            return
        worker.wake = inf
        if not worker.is_alive:
            return
        driver = worker.driver
        while True:
            events, worker.events = worker.events, []
            for action in driver.advance(events, self.now):
                if isinstance(action, Start):
                    self._start(worker, action.grant)
            worker.free_since = min(worker.free_since, self.now) if driver.running < worker.slots else inf
            if not worker.events:  # as in the pump, handlers that return at once end before anything is sent
                break
        while outgoing := driver.take_commands():
            batch = [each.command for each in outgoing]
            is_durable = driver.is_draining or any(each.is_durable for each in outgoing)
            appended = Appended(tuple(each.command_id for each in outgoing), is_durable)
            self._at(self.now + (self.trip + worker.lateness) / 4, partial(self.tell, worker, appended))
            self.claims += [(self.now, each) for each in batch if isinstance(each, Claim)]
            self._at(self._arrival(worker), partial(self._decide, list(map(encode_command, batch))))
        self._wake_at(worker, driver.next_wake())

    def _start(self, worker, grant):
        key, job_id = LeaseKey(grant.job_id, grant.lease), grant.job_id
        if grant.wire_name not in worker.job_types:
            due = Instant(round((self.now + 1) * SECOND))
            worker.events.append(Ended(key, returned(grant, due=due, reason="no handler")))
            return
        serving = [each for each in self.workers.values() if each.is_alive and grant.queue in each.queues]
        free_since = min(each.free_since for each in serving)
        self.waits[job_id] = max(0.0, self.now - max(self.due[job_id], free_since))
        self.started[job_id], self.ran_on[job_id] = self.now, worker.name
        self.runs.append(Run(self.now, worker.name, grant))
        ended = Ended(key, self._outcome(worker, grant))
        if seconds := float(bytes(grant.payload)):
            self._at(self.now + seconds, partial(self.tell, worker, ended))
        else:
            worker.events.append(ended)

    def _outcome(self, worker, grant):
        in_a_minute = Instant(round((self.now + 60) * SECOND))
        if worker.is_broken:
            fence = {"job_id": grant.job_id, "attempt": grant.attempt, "lease": grant.lease}
            return Failure(**fence, error="broken", next_due=in_a_minute)
        if grant.wire_name == "pause":
            outcome = returned(grant, due=in_a_minute)
            outcome.pause_queue = True
            return outcome
        return succeeded(grant, b"1")

    def _decide(self, commands):
        outputs = list(self.installation.pass_time(Instant(round(self.now * SECOND))))
        for raw in commands:
            command = parse_command(read_object(raw))
            outputs += self.installation.command(command, (next(self._numbers),))
        replies = {}
        for output in outputs:
            if not isinstance(output, OutgoingReply):
                self.events.append(output)
            elif output.to in self.workers:
                replies.setdefault(output.to, []).append(Answered(decode_reply(encode_reply(output.answer))))
        for name, answers in replies.items():
            self._at(self._arrival(self.workers[name]), partial(self.tell, self.workers[name], *answers))
