"""While a handler waits for the tables or for an engine, its worker stops its clocks, and shows a read."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from tidelog.client.read_scope import ReadScope

if TYPE_CHECKING:
    from tidelog.roles.worker.runner.execution import HandlerRun
    from tidelog.util.work_meter import WorkMeter


class AttemptReads(ReadScope):
    """The reads of one attempt.

    Args:
        meter: measures the attempt's work.
        find_run: returns the attempt, or None once it has ended.
        pause: stops the attempt's timeout (True), or lets it continue.
        count_reader: counts the attempt among those that wait for the tables (True), or no longer.
    """

    may_ask_engines = True

    def __init__(
        self,
        since: float,
        meter: WorkMeter,
        find_run: Callable[[], HandlerRun | None],
        pause: Callable[[HandlerRun, bool], None],
        count_reader: Callable[[HandlerRun, bool], None],
    ) -> None:
        self.since = since
        self._meter = meter
        self._find_run = find_run
        self._pause = pause
        self._count_reader = count_reader

    def should_stop(self) -> bool:
        run = self._find_run()
        return run is None or run.stop is not None

    def on_waiting(self, *, is_waiting: bool) -> None:
        if (run := self._find_run()) is not None:
            self._pause(run, is_waiting)

    def on_reading(self, *, is_waiting: bool) -> None:
        if (run := self._find_run()) is not None:
            self._count_reader(run, is_waiting)

    def on_problem(self, problem: str | None) -> None:
        if (run := self._find_run()) is not None:
            run.context._show_wait(problem and f"Waits for the tables. {problem}")  # noqa: SLF001

    def count_work(self, *, waits: int = 0, steps: int = 0, ago: float = 0.0) -> None:
        self._meter.count(waits=waits, steps=steps, ago=ago)


class ChunkReads(ReadScope):
    """The reads of a chunk's handler, which serve all of its attempts."""

    may_ask_engines = True

    def __init__(self, members: Sequence[ReadScope], meter: WorkMeter) -> None:
        super().__init__(max(member.since for member in members))
        self._members = members
        self._meter = meter

    def should_stop(self) -> bool:
        return all(member.should_stop() for member in self._members)

    def on_waiting(self, *, is_waiting: bool) -> None:
        for member in self._members:
            member.on_waiting(is_waiting=is_waiting)

    def on_reading(self, *, is_waiting: bool) -> None:
        for member in self._members:
            member.on_reading(is_waiting=is_waiting)

    def on_problem(self, problem: str | None) -> None:
        for member in self._members:
            member.on_problem(problem)

    def count_work(self, *, waits: int = 0, steps: int = 0, ago: float = 0.0) -> None:
        self._meter.count(waits=waits, steps=steps, ago=ago)
