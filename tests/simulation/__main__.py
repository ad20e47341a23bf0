"""`make simulate`: runs new seeds on all cores. Exits with 1 if an invariant is broken."""

import argparse
import gc
import os
import secrets
import sys
import time
from functools import partial
from itertools import count, islice, takewhile
from multiprocessing import get_context
from pathlib import Path

import msgspec
from tests.simulation.coverage import Coverage
from tests.simulation.plan import Plan, plan_of
from tests.simulation.run import simulate
from tests.simulation.sabotages import SABOTAGES
from tests.simulation.search import command_for, shrink

# ruff: noqa: T201  printing is its job

_SECONDS = 60
_SEEDS_AT_ONCE = 200


def _plan(text):
    try:
        return msgspec.json.decode(
            text if text.lstrip().startswith("{") else Path(text).read_text(), type=Plan
        )
    except (msgspec.DecodeError, OSError) as error:
        raise argparse.ArgumentTypeError(f"this is no plan: {error}") from None


def _arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, help="how many to run")
    parser.add_argument("--seconds", type=float, help=f"for how long; {_SECONDS} without --seeds")
    parser.add_argument("--from", type=int, dest="first", help="the first seed; a random one by default")
    parser.add_argument(
        "--processes", type=int, default=len(os.sched_getaffinity(0)), help="one for each core"
    )
    parser.add_argument("--size", type=int, default=1, help="make each run so many times as long")
    parser.add_argument("--keep-going", action="store_true", help="name all failing seeds, and shrink none")
    parser.add_argument("--sabotage", choices=SABOTAGES, help="put a defect into the product")
    parser.add_argument("--plan", type=_plan, help="repeat one run: its JSON, or a file with that")
    parser.add_argument("--trace", action="store_true", help="print the records and log messages of each run")
    arguments = parser.parse_args()
    for name in ("seeds", "seconds", "processes", "size"):
        if (value := getattr(arguments, name)) is not None and value <= 0:
            parser.error(f"--{name} must be more than 0")
    return arguments


def _run_seed(arguments, deadline, seed):
    if time.monotonic() < deadline:
        return seed, simulate(
            plan_of(seed, arguments.size), arguments.sabotage, trace=print if arguments.trace else None
        )
    return None


def _results(arguments, first):
    """Yield each seed with its result, in order. The processes are forks, so imports are paid once."""
    deadline = time.monotonic() + (arguments.seconds or (float("inf") if arguments.seeds else _SECONDS))
    seeds, run = islice(count(first), arguments.seeds), partial(_run_seed, arguments, deadline)
    if arguments.processes == 1:
        yield from takewhile(bool, map(run, seeds))
        return
    gc.freeze()
    with get_context("fork").Pool(arguments.processes) as pool:
        while time.monotonic() < deadline and (some := list(islice(seeds, _SEEDS_AT_ONCE))):
            yield from takewhile(bool, pool.imap(run, some))


def _search(arguments):
    first = secrets.randbelow(10**9) if arguments.first is None else arguments.first
    print(f"Running the seeds from {first} on.", flush=True)
    coverage, failed = Coverage(), None
    for seed, result in _results(arguments, first):
        coverage.add(result)
        if result.violation is not None:
            failed = seed
            print(f"Seed {seed} breaks {_described(result.violation)}", flush=True)
            if not arguments.keep_going:
                break
        if (seed - first + 1) % _SEEDS_AT_ONCE == 0:
            print(f"{seed - first + 1:,} seeds have run.", file=sys.stderr)
    if failed is None or arguments.keep_going:
        print(f"\n{coverage}")
    else:
        whole = plan_of(failed, arguments.size)
        plan = shrink(whole, arguments.sabotage)
        print(f"\nShrunk from {len(whole.steps)} steps to {len(plan.steps)}, it breaks", end=" ")
        print(_described(simulate(plan, arguments.sabotage).violation))
        print(f"\nRepeat it, with --trace for its records:\n{command_for(plan, arguments.sabotage)}")
    return failed is None


def _repeat(arguments):
    violation = simulate(
        arguments.plan, arguments.sabotage, trace=print if arguments.trace else None
    ).violation
    print("All invariants hold." if violation is None else f"It breaks {_described(violation)}")
    return violation is None


def _described(violation):
    return "the invariant {}: {}".format(*violation)


if __name__ == "__main__":
    given = _arguments()
    sys.exit(0 if (_search if given.plan is None else _repeat)(given) else 1)
