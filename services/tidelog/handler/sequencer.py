"""Orders the steps and waits that an async handler runs side by side, and finds the moment to suspend it.

Guarantees:

- The handler gets results in the order in which the job has recorded them, in every attempt. Before the next
  one, it runs until it awaits something. So "whichever comes first" has the same winner each time.
- A wait without a result blocks only its own task. The attempt ends when no task can go on, and the job then
  waits for all of these waits.

Other code that a task awaits, such as a query, holds up a race and the suspension only for `PATIENCE`
seconds, since it may be a loop that never ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from operator import attrgetter
from typing import Final

from tidelog.handler.awaiting import AnyFuture, AnyTask, AwaitGraph, is_awaited
from tidelog_events.instants import SECOND, Instant
from tidelog_events.steps import NamedWait, StepKind, StepValue, WaitKind

PATIENCE: Final = 5.0
_BETWEEN_STEPS: Final = 60.0
"""Replaces `PATIENCE` for a task that has had a step or a wait, since it is likely to have another."""
_MAX_ITERATIONS: Final = 100
"""Tasks that still run after this many iterations of the event loop count as busy."""
_OPEN: Final = inf
_INSTANT: Final = 0.001
"""Timers may fire a little early."""


@dataclass(slots=True, eq=False)
class _Turn:
    """A task that is blocked in a step or a wait. `position` is `_OPEN` while the wait has no result."""

    task: AnyTask
    future: asyncio.Future[bool]
    position: float
    wait: NamedWait | None
    is_failure: bool
    if_wanted: bool = False
    was_awaited: bool = False


class Sequencer:
    """Lets the tasks of one attempt take turns. It is used on the event loop of the handler's task only.

    Args:
        root: the handler's task.
        running: the task of each step and wait that has begun and not ended, by name. None for a thread.
        after_failures: the positions directly before which a step has failed in an earlier attempt.
        now: the current time.
        suspend: ends the attempt with these waits, and returns its ending. It is told if work is left, and
            if only the last output of the calls among them matters.
    """

    def __init__(
        self,
        root: AnyTask,
        running: Mapping[str, AnyTask | None],
        after_failures: Container[float],
        now: Callable[[], Instant],
        suspend: Callable[[list[NamedWait], bool, bool], BaseException],
    ) -> None:
        self.root = root
        self._loop = root.get_loop()
        self._running = running
        self._after_failures = after_failures
        self._now = now
        self._suspend = suspend
        self._turns: dict[str, _Turn] = {}
        self._tasks: dict[AnyTask, None] = {}
        self._once_reached: set[AnyFuture] = set()
        self._watched: set[AnyFuture] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_looking = False
        self._last_progress = self._loop.time()
        self._patience = PATIENCE
        """For how much longer results may be held up. It is used up once in an attempt."""
        self._held_since: float | None = None

    @property
    def has_turns(self) -> bool:
        """Whether a task is blocked here. Any thread may ask."""
        return bool(self._turns)

    async def turn(self, name: str, position: float, *, is_failure: bool = False) -> None:
        """Return when the handler may have the result of a step."""
        if not self._turns and asyncio.current_task() is self.root:
            await asyncio.sleep(0)  # for tasks that it has just created
            if not self._turns:
                return
        await self._block(name, position, None, is_failure=is_failure)

    async def wait(
        self, wait: NamedWait, result: StepValue | None, position: float | None, *, if_wanted: bool = False
    ) -> bool:
        """Return True when the handler may have the result of a wait. Pass it if it is recorded.

        Returns False if the wait's time is up while steps keep the attempt running.

        With `if_wanted`, the turn does not come while the handler has stopped awaiting the task, as after an
        exception in a `gather`. The result is False if nothing else happens for a minute then.
        """
        is_failure = result is not None and result.kind in (StepKind.TIMEOUT, StepKind.CALL_FAILED)
        return await self._block(
            wait.name,
            _OPEN if position is None else position,
            wait,
            is_failure=is_failure,
            if_wanted=if_wanted,
        )

    async def suspend(self, name: str, wait: NamedWait) -> None:
        """End the attempt with this wait alone, before any task gets another result.

        The caller's task is blocked then, so a `gather` around it cannot take the ending for its result.
        """
        await self._block(name, -1, None, is_failure=True)
        self._loop.call_soon(lambda: self.interrupt(self._suspend([wait], False, False)))
        await self._block(name, _OPEN, wait, is_failure=False)

    def recorded(self, name: str, position: float) -> None:
        """A wait has got its result."""
        if (turn := self._turns.get(name)) is not None and turn.position == _OPEN:
            turn.position, turn.is_failure = position, True  # it may be a timeout, or a failed call

    def is_cancelled(self, name: str) -> bool:
        """Whether the task with this name was cancelled, and has not noticed yet."""
        return name in self._turns and self._turns[name].future.cancelled()

    def progressed(self) -> None:
        """A step or a wait has begun or ended, or the cursor has moved."""
        self._last_progress = self._loop.time()
        self._look_soon()

    def interrupt(self, ending: BaseException | None) -> None:
        """Raise the attempt's ending in all blocked tasks. Without one, cancel them."""
        turns = self._blocked()
        if ending is None:
            for turn in turns:
                turn.future.cancel()
        elif turns:
            graph = AwaitGraph({turn.task for turn in turns}, self._tasks)
            for task in (self.root, *self._tasks):
                graph.add(task)
            # `wait` would report an interrupted task as done, and the code after it would run.
            for future in (*graph.collectors, *(turn.future for turn in turns)):
                future.set_exception(ending)
            for future in graph.awaiter:
                future.add_done_callback(_retrieve)
        self._look_in(None)

    async def _block(
        self, name: str, position: float, wait: NamedWait | None, *, is_failure: bool, if_wanted: bool = False
    ) -> bool:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101  coroutines run in tasks
        self._tasks[task] = None
        turn = self._turns[name] = _Turn(
            task, self._loop.create_future(), position, wait, is_failure, if_wanted
        )
        self.progressed()
        try:
            return await turn.future
        finally:
            del self._turns[name]

    def _blocked(self) -> list[_Turn]:
        return [turn for turn in self._turns.values() if not turn.future.done()]

    def _look_soon(self, *_: object) -> None:
        if self._turns and not self._is_looking:
            self._is_looking = True
            self._loop.call_soon(self._look, None, 0)

    def _look_in(self, seconds: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if seconds is None else self._loop.call_later(seconds, self._look_soon)

    def _look(self, before: set[AnyFuture] | None, iterations: int) -> None:
        """Decide once nothing has changed for an iteration, which a result needs to get from task to task."""
        turns = self._blocked()
        working = [task for name, task in list(self._running.items()) if name not in self._turns]
        self._tasks = {task: None for task in self._tasks if not task.done()}
        graph = AwaitGraph({*filter(None, working), *(turn.task for turn in turns)}, self._tasks)
        graph.add(self.root)
        reached = set(graph.awaiter)
        for task in self._tasks:
            graph.add(task)
        futures = set(graph.awaiter)
        if turns and (graph.is_moving or futures != before) and iterations < _MAX_ITERATIONS:
            self._loop.call_soon(self._look, None if graph.is_moving else futures, iterations + 1)
            return
        self._is_looking = False
        self._look_in(None)
        if not turns:
            return
        for future in futures - self._watched:
            if not isinstance(future, asyncio.Task):
                future.add_done_callback(self._look_soon)
        self._watched = futures
        left_behind = {each for each in self._once_reached - reached if not each.done()}
        self._once_reached = reached | left_behind
        if not (wanted := [turn for turn in turns if not (turn.if_wanted and turn.task in left_behind)]):
            self._give_up_on(turns, is_working=bool(working))
            return
        turns, is_wanted = wanted, False
        for turn in turns:
            is_awaited_now = turn.task in reached or is_awaited(turn.task)
            is_wanted |= is_awaited_now or not turn.was_awaited  # otherwise it has lost a race
            turn.was_awaited |= is_awaited_now
        is_busy = graph.is_moving or bool(graph.busy)
        if ready := sorted((turn for turn in turns if turn.position != _OPEN), key=attrgetter("position")):
            # A busy task may be on its way to an earlier result, or from one to the end of the race.
            if not self._holds(is_busy and (graph.is_race or ready[0].wait is not None)):
                is_race = graph.is_race or is_busy or any(turn.task not in reached for turn in turns)
                self._release(ready[:1] if is_race else ready, graph)
        elif working or (is_busy and not is_wanted):
            self._end_overdue(turns, inf)
        else:
            is_branch = any(graph.awaiter[each] in self._tasks.keys() - {self.root} for each in graph.busy)
            patience = _BETWEEN_STEPS if is_branch else PATIENCE if is_busy else 0
            if (left := self._last_progress + patience - self._loop.time()) > _INSTANT:
                self._end_overdue(turns, left)
            else:
                waits = [turn.wait for turn in turns if turn.wait is not None]
                calls = [turn.task for turn in turns if turn.wait and turn.wait.kind is WaitKind.CALL]
                self.interrupt(self._suspend(waits, is_busy, graph.awaits_only_all(calls, "JobContext.call")))

    def _release(self, ready: list[_Turn], graph: AwaitGraph) -> None:
        """Give the first task its result. To save looks, add those that cannot overtake anything.

        A gap or a failure between two results may be the next result of the earlier task. And a result takes
        longer through a deeper `gather`.
        """
        ready[0].future.set_result(True)
        for before, turn in pairwise(ready):
            is_next = turn.position == before.position + 1 and turn.position not in self._after_failures
            if before.is_failure or not is_next or graph.awaiter[turn.task] is not graph.awaiter[before.task]:
                break
            turn.future.set_result(True)

    def _give_up_on(self, turns: list[_Turn], *, is_working: bool) -> None:
        """Only tasks that were left behind are blocked. The handler may await them in a hidden way."""
        if (left := self._last_progress + _BETWEEN_STEPS - self._loop.time()) > _INSTANT:
            self._look_in(left)
        elif not is_working:
            turns[0].future.set_result(False)

    def _holds(self, is_needed: bool) -> bool:
        """Whether results are held up for now."""
        now = self._loop.time()
        if self._held_since is not None:
            self._patience, self._held_since = self._patience - (now - self._held_since), None
        if is_needed and self._patience > _INSTANT:
            self._held_since = now
            self._look_in(self._patience)
        return self._held_since is not None

    def _end_overdue(self, turns: list[_Turn], at_most: float) -> None:
        """End the first wait whose time is up, or look again when it will be.

        Engines know a wait only once the attempt has ended. So slow work would win against any sleep.
        """
        until, first = min((turn.wait.until, n) for n, turn in enumerate(turns) if turn.wait is not None)
        if (left := (until - self._now()) / SECOND) > 0:
            self._look_in(min(left, at_most))
        else:
            turns[first].future.set_result(False)


def _retrieve(future: AnyFuture) -> None:
    """Keep asyncio from logging an exception that nobody awaits any more."""
    if not future.cancelled():
        future.exception()
