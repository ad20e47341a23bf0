"""The driver asks to be called in time, whatever happens. `Simulation.advance` checks that."""

import random

import pytest
from tests.roles.worker.simulation import Simulation, id_of, key_of

from tidelog.roles.worker.dispatch import Strict
from tidelog.roles.worker.driver_port import Appended, Began, Drain, SendFailed, Unconfirmed
from tidelog.roles.worker.outcomes import returned
from tidelog_events.commands import Claim, Heartbeat, Report
from tidelog_events.replies import Grant, RowResult


class _Chaos:
    """An engine, handlers and a log that do anything at any time."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)  # noqa: S311
        self.sim = Simulation(Strict(["q", "r"]), concurrency=self.chance.choice([2, 30]))
        self.waiting: list[Claim | Heartbeat | Report] = []
        self.running: list[Grant] = []
        self.count = 0

    def turn(self) -> None:
        sim, chance = self.sim, self.chance
        sent = [each.command for each in sim.sent if isinstance(each.command, Claim | Heartbeat | Report)]
        self.waiting += [command for command in sent if command not in self.waiting]
        self.running += sim.started
        happens = chance.random()
        if self.waiting and happens < 0.6:
            self._reply(self.waiting.pop(chance.randrange(len(self.waiting))))
        elif self.running and happens < 0.7:
            job = self.running.pop(chance.randrange(len(self.running)))
            sim.end(job, outcome=chance.choice([None, returned(job)]))
        elif self.running and happens < 0.8:
            sim.step(Began(key_of(chance.choice(self.running)), chance.choice([None, 0.5, 30.0])))
        elif self.running and happens < 0.85:
            sim.request_cancel(chance.choice(self.running))
        else:
            sim.advance(chance.choice([0.01, 1.0, 8.0, 25.0]))

    def _reply(self, command: Claim | Heartbeat | Report) -> None:
        sim, chance = self.sim, self.chance
        if chance.random() < 0.1:
            return  # the reply is lost
        if chance.random() < 0.1:
            ids = (id_of(command),)
            sim.step(chance.choice([SendFailed(ids), Unconfirmed(ids), Appended(ids, is_durable=False)]))
        elif chance.random() < 0.05:
            sim.take_over()
        elif isinstance(command, Claim):
            self.count += command.max_jobs
            numbers = range(self.count - chance.randint(0, command.max_jobs), self.count)
            sim.grant(command, *(sim.job(str(number), command.queue) for number in numbers))
        elif isinstance(command, Heartbeat):
            sim.renew(command, lost=[row.job_id for row in command.leases if chance.random() < 0.1])
        else:
            results = [RowResult.APPLIED, RowResult.STALE_LEASE]
            sim.confirm(command, *(chance.choice(results) for _ in command.outcomes))


@pytest.mark.parametrize("seed", range(15))
def test_nothing_is_due_before_the_time_for_which_the_driver_asks(seed: int) -> None:
    chaos = _Chaos(seed)
    for _ in range(200):
        chaos.turn()
    chaos.sim.step(Drain([0.0, 3.0, 40.0][seed % 3]))
    for _ in range(200):
        if chaos.sim.driver.is_done():
            break
        chaos.turn()
    assert chaos.sim.driver.is_done()
