"""Counts the commands that an idle fleet sends, with the real drivers and the real core on virtual time.

It also runs with the packages of 0.12.0. Its count then lacks the declarations, which no driver sent.
"""

import argparse
import heapq
import sys
from collections import Counter
from importlib.util import find_spec
from itertools import count
from typing import Any

from tidelog.core.decision import OutgoingReply, Output
from tidelog.core.installation import Installation
from tidelog.roles.worker.driver.driver import Driver
from tidelog.roles.worker.driver_port import Answered
from tidelog.roles.worker.settings import WorkerSettings
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant

_PARTITIONS = 12
_START_SECONDS = 60.0
"""The workers start one after the other within this time."""


def _new_driver(worker_id: WorkerId, queues: tuple[QueueName, ...]) -> Driver:
    settings = WorkerSettings()
    options: dict[str, Any] = {}
    if find_spec("tidelog.roles.worker.announcement"):
        from tidelog.roles.worker.announcement import Announcement
        from tidelog.roles.worker.driver.announcer import Announcer

        announcement = Announcement.of("shop", {}, {})
        options["announcer"] = Announcer(
            announcement, worker_id, queues, settings.concurrency, _PARTITIONS, print
        )
    return Driver(worker_id, worker_id, settings, settings.policy(queues), _PARTITIONS, **options)


class IdleFleet:
    """Workers without jobs. Commands and replies take no time."""

    def __init__(self, workers: int, queues: int) -> None:
        names = tuple(QueueName(f"queue-{number}") for number in range(queues))
        ids = [WorkerId(f"worker-{number}") for number in range(workers)]
        self._installation = Installation(_PARTITIONS, now=Instant(0))
        self._drivers: dict[str, Driver] = {each: _new_driver(each, names) for each in ids}
        self._replies: dict[str, list[Answered]] = {each: [] for each in ids}
        self._wakes = [(_START_SECONDS * number / workers, str(each)) for number, each in enumerate(ids)]
        self._next_wake = {worker: at for at, worker in self._wakes}
        self._positions = count()
        self.sent = Counter[str]()

    def run_until(self, end: float) -> None:
        """Let the time pass, and count the commands."""
        while True:
            timer = self._installation.next_timer()
            at, worker = self._wakes[0]
            if timer is not None and timer / SECOND <= min(at, end):
                self._deliver(list(self._installation.pass_time(timer)), timer / SECOND)
            elif at > end:
                return
            else:
                heapq.heappop(self._wakes)
                if self._next_wake[worker] == at:
                    self._work(worker, at)

    def _work(self, worker: str, now: float) -> None:
        driver = self._drivers[worker]
        outputs = list(self._installation.pass_time(Instant(int(now * SECOND))))
        replies, self._replies[worker] = self._replies[worker], []
        driver.advance(replies, now)
        for outgoing in driver.take_commands():
            self.sent[outgoing.command.TYPE] += 1
            outputs += self._installation.command(outgoing.command, (next(self._positions),))
        self._wake(worker, driver.next_wake())
        self._deliver(outputs, now)

    def _deliver(self, outputs: list[Output], now: float) -> None:
        for output in outputs:
            if isinstance(output, OutgoingReply) and output.to is not None:
                self._replies[output.to].append(Answered(output.answer))
                if len(self._replies[output.to]) == 1:
                    self._wake(output.to, now)

    def _wake(self, worker: str, at: float) -> None:
        self._next_wake[worker] = at
        heapq.heappush(self._wakes, (at, worker))


def main() -> None:
    """Print the commands per second, by type."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=1_000)
    parser.add_argument("--queues", type=int, default=12)
    parser.add_argument("--warm-up", type=float, default=1_620.0, help="Seconds before the count begins.")
    parser.add_argument("--seconds", type=float, default=1_500.0, help="For how long it counts.")
    arguments = parser.parse_args()
    fleet = IdleFleet(arguments.workers, arguments.queues)
    fleet.run_until(arguments.warm_up)
    fleet.sent.clear()
    fleet.run_until(arguments.warm_up + arguments.seconds)
    for kind, number in [*fleet.sent.most_common(), ("all", fleet.sent.total())]:
        sys.stdout.write(f"{kind}: {number / arguments.seconds:.0f} a second\n")


if __name__ == "__main__":
    main()
