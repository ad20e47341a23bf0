"""Replaces pytest's loop: records which tests run which lines, then runs them against each mutant.

The tests are collected once. Each mutant gets a fork, in which the code of one function is exchanged.
"""

from __future__ import annotations

import gc
import json
from collections import Counter
from pathlib import Path
from types import CodeType, FunctionType

import pytest
from coverage import Coverage, CoverageData
from tests.mutants import forks
from tests.mutants.sample import Mutant, draw, sources

SERVERS = {"postgres", "postgres_server", "pgbouncer", "kafka"}
"""Names of fixtures and parameters. `forks` stops the tests that get at a server in another way."""
PATIENCE = 35
"""Longer than the tests' own timeouts. A test that a mutant only delays would pass in `make test`."""
LINES, SECONDS = Path("lines.coverage"), Path("seconds.json")


class Mutating:
    def __init__(self, options) -> None:
        self._options = options

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        items[:] = [item for item in items if not _needs_server(item)]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if session.testsfailed or not session.items:
            return None  # pytest says what is wrong
        options = self._options
        mutants, population = draw(options.seed, options.count)
        gc.collect()
        self._functions = [each for each in gc.get_objects() if type(each) is FunctionType]
        gc.freeze()  # or each fork would copy all memory at its first collection
        if not SECONDS.exists():
            _record(session.items)
        self._seconds = json.loads(SECONDS.read_text())
        self._items = {item.nodeid: item for item in session.items if item.nodeid in self._seconds}
        _say(f"{len(self._items)} tests pass without a server, in {sum(self._seconds.values()):.0f} s.")
        verdicts = Counter()
        for number, mutant in enumerate(mutants, 1):
            if not options.only or number in options.only:
                verdict, detail = self._try(mutant)
                verdicts[verdict] += 1
                _say(f"{number:3} {verdict}: {detail}" + ("" if verdict == "found" else f" {mutant.diff()}"))
        found, total = verdicts["found"], verdicts.total()
        _say(f"Seed {options.seed}: {found} of {total} found ({found / total:.1%}), of {population} mutants.")
        _say(f"{verdicts['survived']} survived, and no test runs the line of {verdicts['not covered']}.")
        return True

    def _try(self, mutant: Mutant) -> tuple[str, str]:
        seen = self._covering(mutant, mutant.lines)
        # Python 3.11 stops tracing a coroutine once a timeout or a cancellation has passed through it.
        covering = seen or self._covering(mutant, mutant.coroutine_lines)
        items, left = [], self._options.seconds
        for item in covering:
            if not items or self._seconds[item.nodeid] <= left:
                items.append(item)
                left -= self._seconds[item.nodeid]
        passed = 0
        while items:
            seconds, fault = forks.run(items, self._limit, lambda: self._plant(mutant), idle=PATIENCE)
            passed += len(seconds)
            if fault is None:
                break
            tried, items = items[: len(seconds) + 1], items[len(seconds) + 1 :]
            # Not by chance: the same tests pass without the mutant, and the last does not pass with it again.
            if forks.run(tried, self._limit)[1] is None and (
                forks.run(tried[-1:], self._limit, lambda: self._plant(mutant))[1] is not None
            ):
                return "found", f"{tried[-1].nodeid[:120]} {fault}"
        if not seen:
            return "not covered", "no test runs"
        return "survived", f"{passed} of the {len(covering)} tests that run"

    def _limit(self, item) -> float:
        return 2 + 3 * self._seconds[item.nodeid]

    def _covering(self, mutant: Mutant, lines: range):
        """The tests that run some of the lines: quick and near ones first, and from many files."""
        data = CoverageData(str(LINES))
        data.read()
        by_line = data.contexts_by_lineno(str(mutant.path.resolve()))
        names = {name for line in lines for name in by_line.get(line, ())} & self._items.keys()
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
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    names = [*getattr(item, "fixturenames", ()), *(each for each in parameters if isinstance(each, str))]
    return not SERVERS.isdisjoint(names)


def _record(items) -> None:
    """Run the unchanged code. Only the tests that pass here are used."""
    LINES.unlink(missing_ok=True)
    coverage = Coverage(str(LINES), include=[str(path.resolve()) for path in sources()], config_file=False)

    def start():
        coverage.load()
        coverage.start()

    recorded = {}
    while items:
        seconds, fault = forks.run(items, lambda _: 30, start, before_each=coverage.switch_context)
        recorded.update(zip((item.nodeid for item in items), seconds, strict=False))
        if fault not in (None, forks.LEAVES):
            _say(f"Left out, because it {fault}: {items[len(seconds)].nodeid[:120]}")
        items = items[len(seconds) + 1 :]
    SECONDS.write_text(json.dumps(recorded))


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201
