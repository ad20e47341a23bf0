"""Runs the branches of a durable handler in the same order in every attempt.

Branches are not tasks. The scheduler resumes their coroutines itself, within the handler's task, and each
runs until it awaits the context. Only the functions of steps and the records run in tasks. The next
branch is always the one whose result was recorded first, so branches may share variables.

Each suspension costs a replay of all records, so a job that woke for each of its children would take
quadratic time. A wide job therefore *lingers* first: it pauses for roughly the time of a replay, and polls
the engine for new records. It is suspended only when a poll finds none.

An attempt learns of signals and of the ends of waits and calls only from replies. So it also polls while a
step keeps it running beside such a rival in a race.
"""

import asyncio
from collections import deque
from collections.abc import Generator
from contextlib import suppress
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from math import inf
from operator import attrgetter
from types import coroutine
from typing import Final, NoReturn

from tidelog.client.read_scope import read_scope, without_work
from tidelog.handler.durable.attempt import StrictAttempt
from tidelog.handler.durable.branches import Branch, Fork, RaceDecision
from tidelog.handler.durable.calls import CallOperation, wait_with_next_calls
from tidelog.handler.durable.errors import InvalidStep
from tidelog.handler.durable.operations import StrictOperation, WaitOperation
from tidelog.handler.durable.tries import StepOperation, waiting_for
from tidelog.handler.failure import CancelJob
from tidelog.handler.waits import Snooze, Waiting
from tidelog_events.bounds import MAX_STEPS
from tidelog_events.instants import SECOND
from tidelog_events.steps import NamedWait, WaitKind, snooze_name

_MIN_RECORDS_TO_LINGER: Final = 100
"""A job with fewer records is suspended at once, because its replay is cheap."""
_PAUSE_SECONDS_PER_RECORD: Final = 0.0002
_MAX_LINGER_SECONDS: Final = 5.0
"""An older attempt does not linger, so that it delays neither other jobs nor a worker's shutdown for long."""
_MAX_SHARE_OF_TIMEOUT: Final = 0.1
"""The rest of the job's timeout is left for the steps that follow."""
_POLL_SECONDS: Final = 2.0
"""How often a race asks the engine for signals and ended calls while one of its steps runs."""


@coroutine
def _hand_over(awaited: StrictOperation | Fork) -> Generator[StrictOperation | Fork]:
    yield awaited


class BranchScheduler:
    """The scheduler of one attempt.

    Attributes:
        current: the branch whose code runs now.
    """

    def __init__(self, attempt: StrictAttempt) -> None:
        self._attempt = attempt
        self.current = self._root = Branch(context=Context())  # a copy would refer back to this scheduler
        self._resumable: deque[tuple[Branch, BaseException | None]] = deque()
        self._won: deque[RaceDecision] = deque()
        self._races: list[RaceDecision] = []
        self._position = -1
        self._open: dict[str, tuple[StrictOperation, Branch]] = {}
        self._by_position: list[tuple[int, int, StrictOperation]] = []
        self._by_due_time: list[tuple[int, int, StrictOperation]] = []
        self._order = count()
        self._working: dict[StrictOperation, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._has_unstored_ends = False

    async def wait_for(self, awaited: StrictOperation | Fork) -> None:
        """Return when it is the current branch's turn to take the result."""
        if self.current is not self._root:
            await _hand_over(awaited)
            return
        idle, self._attempt.on_record = self._attempt.on_record, self._review
        try:
            if isinstance(awaited, Fork | WaitOperation):  # a signal may have come between the last steps
                await self._attempt.waves.settle()
            self._block(self._root, awaited)
            while self._root.awaited is not None or self._working:
                if self._attempt.ending is not None:
                    raise self._attempt.ending  # noqa: TRY301
                if not self._run_next():
                    await self._work()
        except BaseException as error:  # noqa: BLE001  `_stop` raises
            await self._stop(error)
        finally:  # no operation is open now, and each of these references would be part of a cycle
            self._attempt.on_record, self._root.awaited = idle, None
            self._by_position.clear()
            self._by_due_time.clear()

    # What every replay repeats

    def _run_next(self) -> bool:
        if self._resumable:
            self._resume(*self._resumable.popleft())
        elif self._won:
            self._stop_losers(self._won.popleft())
        elif self._by_position:
            self._deliver(heappop(self._by_position)[2])
        else:
            return False
        return True

    def _resume(self, branch: Branch, error: BaseException | None) -> None:
        branch.awaited = None
        if branch.coroutine is None or branch.parent is None:
            return
        self.current = branch
        try:
            run, code = branch.context.run, branch.coroutine
            awaited = run(code.send, None) if error is None else run(code.throw, error)
        except StopIteration as returned:
            branch.value = returned.value
        except BaseException as raised:  # noqa: BLE001  its fork raises it
            branch.error = raised
            if not isinstance(raised, Exception | asyncio.CancelledError):
                self._attempt.check_snooze(raised)
                self._attempt.end(raised)
            elif (
                self._attempt.ending is None and (found := self._attempt.cancellation_in(raised)) is not None
            ):
                self._attempt.end(found)  # no sibling may hide it
        else:
            self._block(branch, awaited)
            return
        finally:
            self.current = self._root
        self._ended(branch, branch.parent)

    def _block(self, branch: Branch, awaited: object) -> None:
        if isinstance(awaited, Fork):
            branch.awaited = awaited
            if awaited.race is not None:
                self._races.append(awaited.race)
            self._fill(awaited)
        elif isinstance(awaited, StrictOperation):
            branch.awaited = awaited
            self._open[awaited.name] = awaited, branch
            if awaited.wait_end is not None and not awaited.wait_end.is_granted and awaited.position is None:
                self._has_unstored_ends = True
            self._review(awaited.name)
        else:
            where = "before any step" if branch.last is None else f"after the step {branch.last!r}"
            self._attempt.end(
                InvalidStep(
                    f"A branch of ctx.gather or ctx.race awaits something other than the context, {where}. "
                    "Move I/O into a step. Use ctx.sleep for a pause, and `limit` instead of a semaphore."
                )
            )

    def _fill(self, fork: Fork) -> None:
        """Start as many branches as the limit allows, or end the fork."""
        while fork.unstarted and len(fork.live) < fork.limit:
            branch = fork.unstarted.popleft()
            branch.failures |= fork.owner.failures
            branch.caught_up_to = fork.owner.caught_up_to
            fork.live[branch] = None
            self._resumable.append((branch, None))
        if not fork.live and fork.race is None:
            self._resumable.append((fork.owner, None))

    def _ended(self, branch: Branch, fork: Fork) -> None:
        del fork.live[branch]
        fork.ended.append(branch)
        fork.owner.failures |= branch.failures
        fork.owner.last = branch.last
        fork.owner.caught_up_to = max(fork.owner.caught_up_to, branch.caught_up_to)
        if branch.error is not None and fork.unstarted:
            with suppress(InvalidStep):  # it is the attempt's ending now
                fork.check_caught_up(self._attempt, self._position)
            fork.unstarted.clear()
        if fork.race is not None and fork.winner in (None, branch):
            fork.winner = branch
            self._won.append(fork.race)
        self._fill(fork)

    def _stop_losers(self, race: RaceDecision) -> None:
        if race.is_abandoned:
            return
        race.fork.check_caught_up(self._attempt, self._position)
        lost = [operation for branch in race.fork.live for _, operation in branch.leaves()]
        for operation in lost:
            if self._branch_of(operation) is not None:
                del self._open[operation.name]
            operation.abandon()
            if race.position is None:
                operation.note(is_lost=True, error="")
                if (emitter := self._attempt.host.emitter) and isinstance(operation, StepOperation):
                    emitter.withdraw(operation.name, even_finished=True)
        race.stopping = [self._working[each] for each in lost if each in self._working]
        race.cancelled = [each.name for each in lost]
        self._open[race.name] = race, race.fork.owner
        self._review(race.name)

    def _deliver(self, operation: StrictOperation) -> None:
        branch = self._branch_of(operation)
        if branch is not None and not any(operation.name in race.cancelled for race in branch.lost_races):
            del self._open[operation.name]
            self._position = max(self._position, operation.position or 0)
            if isinstance(operation, RaceDecision):
                self._cancel_branches(operation.fork)
            else:
                self._resumable.append((branch, None))

    def _cancel_branches(self, fork: Fork) -> None:
        """Raise `CancelledError` in the innermost branches. They may clean up with further steps."""
        if fork.race is not None:
            self._races.remove(fork.race)
        fork.race = None
        fork.unstarted.clear()
        for branch in fork.live:
            branch.failures |= fork.owner.failures
            if isinstance(branch.awaited, Fork):
                branch.awaited.is_cancelled = True
                self._cancel_branches(branch.awaited)
            else:
                self._resumable.append((branch, asyncio.CancelledError("the branch has lost its race")))
        self._fill(fork)

    def _branch_of(self, operation: StrictOperation) -> Branch | None:
        """Return the branch that awaits an operation, or None if no branch does any more."""
        found = self._open.get(operation.name)
        return found[1] if found is not None and found[0] is operation else None

    def _review(self, name: str) -> None:
        """Queue an operation that is new or has changed. Entries that become stale are skipped later."""
        if name in self._open:
            operation, _ = self._open[name]
            if (position := operation.position) is not None:
                heappush(self._by_position, (position, next(self._order), operation))
            elif (due := operation.due) is not None:
                heappush(self._by_due_time, (due, next(self._order), operation))

    # New work

    async def _work(self) -> None:
        """Begin what is due, and wait for a change. If no work runs, suspend the job."""
        attempt = self._attempt
        attempt.check_running()
        self._changed.clear()
        if reopened := [race for race in self._races if race.must_reopen()]:
            losers = (name for race in reopened for name in race.cancelled)
            if attempt.host.emitter and not attempt.records.steps.keys().isdisjoint(losers):
                attempt.host.emitter.drop("a step that was recorded after it had lost a race may win now")
            await attempt.waves.poll(drops=tuple(race.name for race in reopened))
            attempt.end_with(Snooze(0))
        if attempt.wants_replay and not self._working and not self._timeouts():  # it must not change a race
            attempt.end_with(Snooze(0))
        if attempt.grant.wait_ends and (overdue := self._overdue_wait()) is not None:
            overdue.check_begin()
            await overdue.advance()
            return
        self._begin_due()
        if not self._working:
            if (suspension := await self._suspension()) is not None:
                attempt.end_with(suspension)
        elif self._has_unstored_ends and any(isinstance(each, StepOperation) for each in self._working):
            await self._store_wait_ends()
        elif timers := self._by_due_time:
            with suppress(TimeoutError):
                async with asyncio.timeout((timers[0][0] - attempt.host.now()) / SECOND):
                    await self._wait_for_change()
        else:
            await self._wait_for_change()

    def _overdue_wait(self) -> WaitOperation | None:
        """The first wait that has ended between two attempts. No step may begin before it has won."""
        waits = (
            each
            for each, branch in self._open.values()
            if isinstance(each, WaitOperation) and each not in self._working and not branch.lost_races
        )
        overdue = (each for each in waits if each.has_ended_before_attempt)
        return min(overdue, key=attrgetter("due"), default=None)

    async def _store_wait_ends(self) -> None:
        self._has_unstored_ends = False
        ends = (each.wait_end for each, _ in self._open.values() if each.position is None)
        first = sorted(filter(None, ends), key=attrgetter("until"))[:MAX_STEPS]
        if not all(end.is_granted for end in first):
            await self._attempt.waves.store_wait_ends({end.key: end.until for end in first})

    async def _wait_for_change(self) -> None:
        # A harness would take polls in the handler's own task for progress, and wait for a stuck step anew.
        polling = asyncio.create_task(self._poll()) if self._races else None
        try:
            await self._changed.wait()
        finally:
            if polling is not None:
                polling.cancel()

    async def _poll(self) -> None:
        has_news = False
        while not has_news:
            with suppress(TimeoutError):  # unlike a sleep, this does not let a harness skip real I/O
                async with asyncio.timeout(_POLL_SECONDS):
                    await asyncio.Future()
            forks = (race.fork for race in self._races if race.fork.winner is None)
            awaited = (each for fork in forks for branch in fork.live for _, each in branch.leaves())
            if not any(each.waits and not isinstance(each, StepOperation) for each in awaited):
                return
            try:
                has_news = await self._attempt.waves.poll()
            except asyncio.CancelledError:
                raise
            except BaseException as error:  # noqa: BLE001  the handler's task raises it
                self._attempt.end(error)
                break
        self._changed.set()

    def _begin_due(self) -> None:
        now = self._attempt.host.now()
        while self._by_due_time and self._by_due_time[0][0] <= now:
            due, _, operation = heappop(self._by_due_time)
            branch = self._branch_of(operation)
            if branch is None or branch.lost_races or operation in self._working or operation.due != due:
                continue
            operation.check_begin()
            self._attempt.room.claims[operation.name] = operation.places
            work = self._advance(operation)
            self._working[operation] = asyncio.create_task(work, context=operation.context.copy())

    async def _advance(self, operation: StrictOperation) -> None:
        try:
            if operation not in self._working:  # an eager task starts before `create_task` has returned
                await asyncio.sleep(0)
            if not operation.is_abandoned and operation.position is None and not self._attempt.is_aborted:
                await operation.advance()
            self._review(operation.name)
        except BaseException as error:  # noqa: BLE001  the handler must not take it for a failure of its step
            self._attempt.end(error)
        finally:
            del self._working[operation]
            self._attempt.room.claims.pop(operation.name, None)
            self._changed.set()

    async def _suspension(self) -> Waiting | None:
        """Return what the job must wait for, or None if new records have arrived while it lingered.

        A `gather` of bare calls never lingers, since the engine wakes its job only for the last output.
        """
        waiting = {operation: branch for operation, branch in self._open.values() if not branch.lost_races}
        self._attempt.check_replayed(f"waits for {next(iter(waiting)).name!r}")
        for operation in waiting:
            operation.check_wait()
        if self._attempt.grant.stopping_call:  # only the worker knows which calls may begin meanwhile
            return waiting_for(self._attempt, waiting)
        waits = [wait for operation in waiting for wait in operation.waits]
        forks = {branch.parent for each, branch in waiting.items() if isinstance(each, CallOperation)}
        if len(forks) != 1 or (fork := forks.pop()) is None or not fork.calls:
            return None if await self._linger(waits) else waiting_for(self._attempt, waiting)
        if any(wait.kind is not WaitKind.CALL for wait in waits) or self._attempt.refuses_new_work:
            return waiting_for(self._attempt, waiting, all_calls=not fork.unstarted)
        asked = [(fork.calls[branch], branch.context) for branch in fork.unstarted]
        return await wait_with_next_calls(self._attempt, waits, asked)

    async def _linger(self, waits: list[NamedWait]) -> bool:
        """If a replay would be costly, pause and poll the engine. Returns whether there are new records."""
        host, records = self._attempt.host, self._attempt.records
        calls = [wait.name for wait in waits if wait.kind is WaitKind.CALL]
        if not host.may_linger or len(calls) <= 1 or len(records.steps) < _MIN_RECORDS_TO_LINGER:
            return False
        pause = len(records.steps) * _PAUSE_SECONDS_PER_RECORD
        max_age = min(_MAX_LINGER_SECONDS, (host.timeout or inf) * _MAX_SHARE_OF_TIMEOUT)
        # A sleep that ended during the pause or the poll could lose its race to a child that ended later.
        end = min(host.began + max_age * SECOND, *(wait.until for wait in waits))
        if (seconds_left := (end - host.now()) / SECOND) > pause:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds_left):
                    await without_work(read_scope.get(), asyncio.sleep(pause))
                    return await self._attempt.waves.poll()
        return False

    def _timeouts(self) -> list[NamedWait]:
        """Return the open sleeps and timeouts. A suspension must name them, or they start over."""
        operations = (each for each, _ in self._open.values() if not isinstance(each, StepOperation))
        waits = (wait for each in operations for wait in each.waits)
        return [w for w in waits if w.kind is not WaitKind.CALL and w.name not in self._attempt.records.steps]

    def _with_timeouts(self, snooze: Snooze) -> Waiting:
        """Turn a snooze into a sleep if other waits are open, since a snooze cannot be combined with them."""
        if not (waits := self._timeouts()):
            return snooze
        name = next(name for name in map(snooze_name, count(1)) if name not in self._attempt.records.steps)
        until = snooze.end.from_now(self._attempt.host.now())
        waiting = Waiting.for_all([NamedWait(kind=WaitKind.SLEEP, name=name, until=until), *waits])
        waiting.pause_queue, waiting.pause_key = snooze.pause_queue, snooze.pause_key
        return waiting

    # The end of the attempt

    async def _stop(self, error: BaseException) -> NoReturn:
        """Wait for the running work, unwind all branches, and raise in the handler."""
        attempt = self._attempt
        if isinstance(error, asyncio.CancelledError):
            attempt.interrupted = next((f"the step {name!r}" for name in self._open), "a step")
            self._abandon_work()
        else:
            attempt.end(error)
        while self._working:
            if isinstance(attempt.ending, CancelJob):
                for operation in self._working:
                    if not operation.is_abandoned:  # a second cancellation would cut its `finally` short
                        operation.abandon()
            try:
                await asyncio.wait(self._working.values(), return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                self._abandon_work()
        if isinstance(attempt.ending, Snooze):
            attempt.ending = self._with_timeouts(attempt.ending)
        self._open.clear()
        errors = [branch.error for branch in self._unwind(self._root)]
        if attempt.ending is not None:
            raise attempt.ending from None
        if any(each is None for each in errors):
            attempt.check_interruption()
        raise next((each for each in errors if isinstance(each, Exception)), error)

    def _abandon_work(self) -> None:
        for operation in self._working:
            operation.abandon()

    def _unwind(self, owner: Branch) -> list[Branch]:
        """Cancel the descendants of a branch, the innermost first. They cannot begin any further step."""
        unwound = []
        if isinstance(fork := owner.awaited, Fork):
            fork.unstarted.clear()
            for branch in list(fork.live):
                unwound += [*self._unwind(branch), branch]
                self._resume(branch, asyncio.CancelledError("the attempt has ended"))
        return unwound
