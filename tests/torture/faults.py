"""Fault injection: a seed determines which process is killed or paused, and when."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol


class Action(StrEnum):
    KILL = "kill -9"
    PAUSE = "SIGSTOP"


class Target(Protocol):
    """A process that can be killed and paused."""

    async def kill(self, seconds: float) -> None:
        """Kill it, and start it again after `seconds`."""

    async def pause(self, seconds: float) -> None:
        """Suspend it for `seconds`."""


@dataclass(frozen=True, slots=True)
class FaultKind:
    """An action on one of the processes of a role, which then is away for between two numbers of seconds."""

    action: Action
    role: str
    shortest: float
    longest: float

    def __str__(self) -> str:
        return f"{self.action} {self.role}"


@dataclass(frozen=True, slots=True)
class Fault:
    """A planned fault.

    Attributes:
        at: seconds after the start of the run.
        seconds: how long the target is away.
        target: a random number that selects one of the role's processes.
    """

    at: float
    kind: FaultKind
    seconds: float
    target: int


def plan(seed: int, kinds: Sequence[FaultKind], seconds: float, gap: tuple[float, float]) -> list[Fault]:
    """Plan the faults of a run. Each kind happens once before any happens again.

    Args:
        seed: determines the plan.
        kinds: the possible faults.
        seconds: the last fault starts before this time.
        gap: the shortest and the longest time between the starts of two faults.
    """
    rng = random.Random(seed)  # noqa: S311 - not for cryptography
    faults: list[Fault] = []
    at = rng.uniform(*gap)
    while at < seconds:
        for kind in rng.sample(kinds, len(kinds)):
            if at < seconds:
                away = rng.uniform(kind.shortest, kind.longest)
                faults.append(Fault(at, kind, away, rng.randrange(1_000)))
                at += rng.uniform(*gap)
    return faults


async def inject(faults: Sequence[Fault], targets: Mapping[str, Sequence[Target]]) -> Counter[str]:
    """Inject the faults, and return how many there were of each kind.

    Faults may overlap. One whose target is still away waits until it is back.

    Raises:
        ExceptionGroup: a target could not be restarted.
    """
    injected: Counter[str] = Counter()
    locks = {id(target): asyncio.Lock() for of_role in targets.values() for target in of_role}
    began = time.monotonic()

    async def inject_one(fault: Fault) -> None:
        await asyncio.sleep(began + fault.at - time.monotonic())
        of_role = targets[fault.kind.role]
        target = of_role[fault.target % len(of_role)]
        async with locks[id(target)]:
            is_kill = fault.kind.action is Action.KILL
            await (target.kill if is_kill else target.pause)(fault.seconds)
        injected[str(fault.kind)] += 1

    async with asyncio.TaskGroup() as group:
        for fault in faults:
            group.create_task(inject_one(fault))
    return injected
