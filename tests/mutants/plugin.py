"""Replaces pytest's loop: records which tests run which lines, then runs them against each mutant.

The tests are collected once. Each mutant gets a fork, in which the code of one function is exchanged.
"""

import gc
import json
from collections import Counter
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType

import pytest
from coverage import Coverage, CoverageData
from tests.mutants import forks
from tests.mutants.postgres import shared_postgres
from tests.mutants.sample import Mutant, draw
from tests.mutants.subjects import WITH_POSTGRES, sources

PATIENCE = 3
"""The seconds that a test may wait beyond its limit. It is then stopped, but has not found the mutant."""
VERDICTS = ("found", "timed out", "survived", "not covered")
LINES, SECONDS = Path("lines.coverage"), Path("seconds.json")


class Mutating:
    def __init__(self, options) -> None:
        self._options = options

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        items[:] = [
            item for item in items if item.nodeid.startswith(WITH_POSTGRES) or not _needs_server(item)
        ]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if session.testsfailed or not session.items:
            return None  # pytest says what is wrong
        with shared_postgres() if any(map(_needs_server, session.items)) else nullcontext() as sockets:
            self._run = partial(forks.run, idle=PATIENCE, sockets=sockets)
            self._prepare(session.items)
            summaries = [self._sample(index, name) for index, name in enumerate(self._options.subjects)]
        _say("\n".join(summaries))
        return True

    def _prepare(self, items) -> None:
        gc.unfreeze()  # `get_objects` omits frozen objects
        gc.collect()
        self._functions = [each for each in gc.get_objects() if type(each) is FunctionType]
        gc.freeze()  # or each fork would copy all memory at its first collection
        if not SECONDS.exists():
            _record(self._run, items, sources(self._options.subjects))
        self._seconds = json.loads(SECONDS.read_text())
        self._items = {item.nodeid: item for item in items if item.nodeid in self._seconds}
        _say(f"{len(self._items)} tests pass without a mutant, in {sum(self._seconds.values()):.0f} s.")

    def _sample(self, index: int, subject: str) -> str:
        """Try the mutants of one subject, and return a summary. Other subjects do not change its sample."""
        options, verdicts = self._options, Counter()
        mutants, population = draw(sources([subject]), options.seed, options.count)
        gc.freeze()
        for number, mutant in enumerate(mutants, index * options.count + 1):
            if not options.only or number in options.only:
                verdict, detail = self._try(mutant)
                verdicts[verdict] += 1
                _say(f"{number:3} {verdict}: {detail}" + ("" if verdict == "found" else f" {mutant.diff()}"))
        counts = ", ".join(f"{verdicts[each]} {each}" for each in VERDICTS)
        return f"{subject}, seed {options.seed}, {verdicts.total()} of {population} mutants: {counts}."

    def _try(self, mutant: Mutant) -> tuple[str, str]:
        covering = self._covering(mutant)
        items, left = [], self._options.seconds
        for item in covering:
            if not items or self._seconds[item.nodeid] <= left:
                items.append(item)
                left -= self._seconds[item.nodeid]
        passed, timeouts = 0, []
        while items and len(timeouts) < 2:  # each timeout costs seconds
            seconds, fault = self._run(items, self._limit, lambda: self._plant(mutant))
            passed += len(seconds)
            if fault is None:
                break
            test, *items = items[len(seconds) :]
            if fault == forks.TIMES_OUT:
                timeouts.append(test.nodeid[:120])
                continue
            # Not by chance: alone, the test passes without the mutant, and fails with it again.
            without = self._run([test], self._limit, idle=30)[1]
            again = self._run([test], self._limit, lambda: self._plant(mutant))[1]
            if without is None and again == fault:
                return "found", f"{test.nodeid[:120]} {fault}"
        if timeouts:
            return "timed out", f"{timeouts[0]} waits with"
        if not covering:
            return "not covered", "no test runs"
        return "survived", f"{passed} of the {len(covering)} tests that run"

    def _limit(self, item) -> float:
        return 2 + 3 * self._seconds[item.nodeid]

    def _covering(self, mutant: Mutant):
        """The tests that run some of its lines: quick and near ones first, and from many files."""
        data = CoverageData(str(LINES))
        data.read()
        by_line = data.contexts_by_lineno(str(mutant.path.resolve()))
        names = {name for line in mutant.lines for name in by_line.get(line, ())} & self._items.keys()
        costs, taken = {}, Counter()
        for name in sorted(names, key=lambda name: (self._seconds[name], name)):
            file = self._items[name].path
            taken[file] += 1
            nearness = 1 + 3 * (file.parent.name in mutant.path.parts[2:-1]) + 6 * (mutant.path.stem in name)
            costs[name] = self._seconds[name] * taken[file] ** 0.5 / nearness
        return [self._items[name] for name in sorted(costs, key=costs.get)]

    def _plant(self, mutant: Mutant) -> None:
        file = str(mutant.path.resolve())
        before, after = (
            list(_codes(compile(source, file, "exec", dont_inherit=True), mutant.function))
            for source in (mutant.path.read_text(), mutant.source)
        )
        changed = {old.co_firstlineno: new for old, new in zip(before, after, strict=True)}
        planted = False
        for function in self._functions:
            code = function.__code__
            if (code.co_filename, code.co_qualname) == (file, mutant.function):
                function.__code__, planted = changed[code.co_firstlineno], True
        if not planted:
            raise LookupError(f"{mutant.function} of {file} has not been imported.")


def _codes(code: CodeType, name: str):
    """A property and an overloaded function have several."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from [constant] if constant.co_qualname == name else _codes(constant, name)


def _needs_server(item) -> bool:
    return item.get_closest_marker("system") is not None


def _record(run, items, files) -> None:
    """Run the unchanged code. Only the tests that pass here are used."""
    LINES.unlink(missing_ok=True)
    coverage = Coverage(str(LINES), include=[str(path.resolve()) for path in files], config_file=False)
    coverage.set_option("run:core", "ctrace")  # the default core cannot say which test ran a line

    def start():
        coverage.load()
        coverage.start()

    recorded = {}
    while items:
        seconds, fault = run(items, lambda _: 30, start, before_each=coverage.switch_context)
        recorded.update(zip((item.nodeid for item in items), seconds, strict=False))
        if fault not in (None, forks.LEAVES):
            _say(f"Left out, because it {fault}: {items[len(seconds)].nodeid[:120]}")
        items = items[len(seconds) + 1 :]
    SECONDS.write_text(json.dumps(recorded))


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201
