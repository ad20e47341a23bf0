"""Planning and injecting faults."""

import asyncio

import pytest
from tests.torture.faults import Action, Fault, FaultKind, inject, plan

KINDS = [FaultKind(action, role, 1.0, 2.0) for action in Action for role in ("engine", "worker")]


class Process:
    """A target that records its faults. It must never be hit while it is away."""

    def __init__(self) -> None:
        self.faults: list[Action] = []
        self._is_away = False

    async def kill(self, seconds: float) -> None:
        await self._hit(Action.KILL, seconds)

    async def pause(self, seconds: float) -> None:
        await self._hit(Action.PAUSE, seconds)

    async def _hit(self, action: Action, seconds: float) -> None:
        assert not self._is_away
        self.faults.append(action)
        self._is_away = True
        await asyncio.sleep(seconds)
        self._is_away = False


def test_the_seed_determines_the_plan() -> None:
    first, again, other = (plan(seed, KINDS, 60.0, (1.0, 3.0)) for seed in (1, 1, 2))
    assert first == again != other
    assert {fault.kind for fault in first[:4]} == {fault.kind for fault in first[4:8]} == set(KINDS)
    assert all(0 < fault.at < 60 and 1 <= fault.seconds <= 2 for fault in first)


async def test_a_fault_waits_while_its_target_is_away() -> None:
    one, two = Process(), Process()
    kill, pause = FaultKind(Action.KILL, "engine", 0, 0), FaultKind(Action.PAUSE, "engine", 0, 0)
    faults = [Fault(0.0, kill, 0.01, 0), Fault(0.0, pause, 0.01, 2), Fault(0.0, pause, 0.01, 1)]
    assert await inject(faults, {"engine": [one, two]}) == {str(kill): 1, str(pause): 2}
    assert (one.faults, two.faults) == ([Action.KILL, Action.PAUSE], [Action.PAUSE])


async def test_a_target_that_does_not_restart_ends_the_run() -> None:
    class Broken(Process):
        async def kill(self, seconds: float) -> None:
            raise ConnectionError(f"not started after {seconds} s")

    kind = FaultKind(Action.KILL, "broker", 0, 0)
    with pytest.raises(ExceptionGroup) as caught:
        await inject([Fault(0.0, kind, 0.0, 0), Fault(3_600.0, kind, 0.0, 0)], {"broker": [Broken()]})
    assert caught.group_contains(ConnectionError, match="not started")
