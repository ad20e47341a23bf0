"""Runs the demonstration: starts all roles, enqueues jobs, waits for them, and checks what they did."""

import asyncio
import hashlib
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tidelog import Client, DependencyMode, NewJob, Result
from tidelog.cli.admin import initialise
from tidelog.cli.console import console, print_line, print_table
from tidelog.cli.demo import fence
from tidelog.cli.demo.subscribers import Subscribers, subscribing
from tidelog.cli.exits import Unreachable, UsageError
from tidelog.demo import hashing
from tidelog.log.port import Log
from tidelog.runtime.connections import open_client, open_log, open_projection  # noqa: TID251
from tidelog.runtime.supervisor import RoleProcess
from tidelog.settings import PREFIX, Settings
from tidelog_events.bounds import MAX_PARENTS
from tidelog_events.jsontext import Json, loads
from tidelog_projections.projection import Projection

MAX_FILES: Final = 5_000
MAX_FILE_BYTES: Final = 64 << 20
_SKIPPED_FOLDERS: Final = frozenset({"__pycache__", "build", "dist", "node_modules", "venv"})
_WORKER: Final = (
    "worker",
    "tidelog.demo.hashing:app",
    "--lease-seconds=2",
    "--grace-seconds=5",
    "--concurrency=50",
)
_KILLED: Final = ("worker", "observe")
_STUCK_SECONDS: Final = 30.0
_STOP_SECONDS: Final = 10.0
_BATCH: Final = 1_000

_ENDED: Final = "SELECT count(*) FROM tidelog.jobs WHERE terminal_at IS NOT NULL"
_AWAITING_APPROVAL: Final = "SELECT job_id FROM tidelog.jobs WHERE wait ->> 'name' = 'approval'"
_APPROVER: Final = "ann"
_BY_STATE: Final = """\
SELECT wire_name AS job, state, count(*) AS jobs, sum(attempt) AS attempts
FROM tidelog.jobs GROUP BY wire_name, state ORDER BY jobs DESC, job, state"""


@dataclass(frozen=True, slots=True)
class Plan:
    """The jobs, parents first.

    Attributes:
        files: a `hash-file` job for each file.
        totals: jobs that add up at most 16 others each. The last one has the total of all files.
        problems: jobs that fail, or that depend on one.
    """

    files: dict[Path, NewJob]
    totals: list[NewJob]
    problems: dict[str, NewJob]
    planned_at: float = field(default_factory=time.time)

    @property
    def jobs(self) -> list[NewJob]:
        """All jobs of the plan."""
        return [*self.problems.values(), *self.files.values(), *self.totals]


@dataclass(frozen=True, slots=True)
class DemoResult:
    """A job as Postgres shows it."""

    state: str
    attempt: int
    output: Json


async def run_demo(folder: Path, *, keep: bool = False, kafka: str | None = None) -> bool:
    """Run the demonstration on a folder, which is only read. Returns whether all checks passed.

    With the address `kafka`, the log is in topics with a new prefix, so that no installation is touched.

    Raises:
        UsageError: it is not a folder.
        Unreachable: a process ended, or nothing happened for 30 seconds.
    """
    plan = await asyncio.to_thread(lambda: make_plan(find_files(folder.resolve())))
    home = await asyncio.to_thread(make_home)
    postgres = f"embedded:{home}/postgres"
    prefix = "tidelog" if kafka is None else f"tidelog-demo-{secrets.token_hex(4)}"
    try:
        settings = Settings(postgres=postgres, log=kafka or postgres, partitions=3, prefix=prefix)
        print_line(f"Starting an engine, a projector, two workers and an observer in {home}")
        if kafka is not None:
            print_line(f"The log is in {kafka}, in the topics {prefix}.*")
        async with _running(settings, home) as (log, client, projection, roles, subscribers):
            started = time.monotonic()
            for first in range(0, len(plan.jobs), _BATCH):
                await client.enqueue_many(plan.jobs[first : first + _BATCH], timeout=_STUCK_SECONDS)
            files = f"one for each of {len(plan.files):,} files"
            print_line(f"Enqueued {len(plan.jobs):,} jobs, {files} and some more")
            await _wait_for_end(client, projection, roles, home, len(plan.jobs) + 1)
            print_line(f"All jobs have ended after {time.monotonic() - started:.1f} s")
            is_fenced = await fence.report_late(client, log, settings)
            await _print_query(projection)
            results = await _results(projection)
            succeeded = {job_id for job_id, result in results.items() if result.state == "Succeeded"}
            await subscribers.catch_up(succeeded)
        results.pop(fence.JOB_ID, None)
        checks = await asyncio.to_thread(
            lambda: [*check(plan, results), is_fenced, *subscribers.check(succeeded)]
        )
        print_line("")
        print_line("Checks")
        for sentence, is_true in checks:
            print_line(f"  {'✓' if is_true else '✗'} {sentence}")
        _print_next_steps(settings, keep=keep)
        return all(is_true for _, is_true in checks)
    finally:
        if not keep:
            await asyncio.to_thread(shutil.rmtree, home, ignore_errors=True)


def make_home() -> Path:
    """A temporary folder for an embedded installation."""
    return Path(tempfile.mkdtemp(prefix="tidelog-demo-"))


def find_files(root: Path) -> list[Path]:
    """The readable files of a folder, without hidden folders, caches and very large files; at most 5,000."""
    if not root.is_dir():
        raise UsageError(f"{root} is not a folder.")
    found: list[Path] = []
    for folder, folders, names in os.walk(root):
        folders[:] = sorted(
            name for name in folders if not name.startswith(".") and name not in _SKIPPED_FOLDERS
        )
        found += [path for name in sorted(names) if _is_suitable(path := Path(folder, name))]
        if len(found) >= MAX_FILES:
            break
    return found[:MAX_FILES]


def _is_suitable(path: Path) -> bool:
    try:
        str(path).encode()  # a name that is not UTF-8 cannot be part of a JSON payload
        return (
            path.is_file()
            and not path.is_symlink()
            and path.stat().st_size <= MAX_FILE_BYTES
            and os.access(path, os.R_OK)
        )
    except OSError, UnicodeEncodeError:
        return False


def make_plan(paths: Sequence[Path]) -> Plan:
    """A job for each file, a tree of totals, and jobs that fail."""
    files = {
        path: NewJob(hashing.hash_file.job(path=str(path)), key=f"{n}") for n, path in enumerate(paths, 1)
    }
    totals: list[NewJob] = []
    parts = list(files.values())
    while len(parts) != 1 or not totals:
        groups = [parts[first : first + MAX_PARENTS] for first in range(0, max(1, len(parts)), MAX_PARENTS)]
        parts = [_total(group, key=f"{len(totals) + n}") for n, group in enumerate(groups, 1)]
        totals += parts
    broken = NewJob(hashing.broken.job(), key="broken")
    problems = {
        "order": NewJob(hashing.order.job(), key="order"),
        "flaky": NewJob(hashing.flaky.job(), key="flaky"),
        "broken": broken,
        "needs-success": NewJob(hashing.after_broken.job(), key="needs-success", parents=[broken.job_id]),
        "needs-end": NewJob(
            hashing.after_broken.job(),
            key="needs-end",
            parents=[broken.job_id],
            mode=DependencyMode.ON_ANY_TERMINAL,
        ),
    }
    return Plan(files, totals, problems)


def _total(parts: Sequence[NewJob], *, key: str) -> NewJob:
    ids = [part.job_id for part in parts]
    request = hashing.add_up.job(parts=list[str](ids))
    return NewJob(request, key=key, parents=ids, mode=DependencyMode.ON_ANY_TERMINAL)


@asynccontextmanager
async def _running(
    settings: Settings, home: Path
) -> AsyncIterator[tuple[Log, Client, Projection, list[RoleProcess], Subscribers]]:
    """Run an installation, with a process for each role, until the block ends."""
    await initialise(settings)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(PREFIX)}
    environment |= {  # the roles work in another folder, so they do not read the user's tidelog.toml
        f"{PREFIX}{name.upper()}": str(getattr(settings, name))
        for name in settings.model_fields_set
        if name.startswith("kafka_") and settings.kafka is not None
    }
    async with AsyncExitStack() as stack:
        projection = await stack.enter_async_context(open_projection(settings))
        log = await stack.enter_async_context(open_log(settings))
        client = await stack.enter_async_context(open_client(settings))
        roles: list[RoleProcess] = []

        async def start(*arguments: str) -> RoleProcess:
            path = home / f"{arguments[0]}.log"
            path.touch(0o600)
            with path.open("ab") as file:
                role = await RoleProcess.start(
                    arguments, environment=environment | _variables(settings), directory=home, stderr=file
                )
            stack.push_async_callback(role.end, timeout=_STOP_SECONDS)
            stack.callback(role.request_stop)
            roles.append(role)
            return role

        await start("projector")
        await start("engine")
        async with subscribing(settings, home, projection, start) as subscribers:
            await fence.enqueue(log, settings)
            await fence.claim(client)
            await start(*_WORKER)
            await start(*_WORKER)
            yield log, client, projection, roles, subscribers
        # Stop these roles concurrently. The engine must keep running until they have ended.
        for role in roles:
            if role.name in _KILLED:
                role.request_stop()


def _variables(settings: Settings) -> dict[str, str]:
    return {
        f"{PREFIX}LOG": settings.log,
        f"{PREFIX}POSTGRES": settings.postgres,
        f"{PREFIX}PARTITIONS": str(settings.partitions),
        f"{PREFIX}PREFIX": settings.prefix,
    }


async def _wait_for_end(
    client: Client, projection: Projection, roles: Sequence[RoleProcess], home: Path, total: int
) -> None:
    """Show the progress until all jobs have ended, and approve the order when it waits for that."""
    ended, changed_at = -1, time.monotonic()
    with console(stderr=True).status("") as status:
        while ended < total:
            now_ended: int = await projection.postgres.run(lambda connection: connection.fetchval(_ENDED))
            if now_ended != ended:
                ended, changed_at = now_ended, time.monotonic()
                status.update(f"{ended:,} of {total:,} jobs have ended")
            for (job_id,) in await projection.postgres.run(lambda each: each.fetch(_AWAITING_APPROVAL)):
                if await client.signal_job(job_id, "approval", _APPROVER) is Result.OK:
                    print_line(f"{job_id} was waiting for an approval, and {_APPROVER} has sent it")
            stopped = [role for role in roles if role.returncode is not None and role.name not in _KILLED]
            if stopped or time.monotonic() - changed_at > _STUCK_SECONDS:
                logs = await asyncio.to_thread(_ends_of_logs, home)
                raise Unreachable(f"The demonstration is stuck: {ended} of {total} jobs have ended.\n{logs}")
            await asyncio.sleep(0.1)


def _ends_of_logs(home: Path) -> str:
    logs = {path.name: path.read_text(errors="replace") for path in sorted(home.glob("*.log"))}
    return "\n".join(f"{name} ends with: {text[-500:]}" for name, text in logs.items())


async def _print_query(projection: Projection) -> None:
    rows = await projection.postgres.run(lambda connection: connection.fetch(_BY_STATE))
    print_line("")
    print_line("One query of the projection in Postgres")
    for line in _BY_STATE.splitlines():
        print_line(f"  {line}")
    if rows:
        numbers = ("jobs", "attempts")
        print_table([*rows[0].keys()], [[str(value) for value in row] for row in rows], right=numbers)


async def _results(projection: Projection) -> dict[str, DemoResult]:
    query = "SELECT job_id, state, attempt, output FROM tidelog.jobs"
    rows = await projection.postgres.run(lambda connection: connection.fetch(query))
    return {
        row["job_id"]: DemoResult(
            row["state"], row["attempt"], None if row["output"] is None else loads(row["output"])
        )
        for row in rows
    }


def check(plan: Plan, results: Mapping[str, DemoResult]) -> Iterator[tuple[str, bool]]:
    """Yield each expectation, and whether it is met. The files are hashed again for comparison."""
    yield f"Postgres has all {len(plan.jobs):,} jobs", results.keys() == {job.job_id for job in plan.jobs}
    hashed = {path: results.get(job.job_id) for path, job in plan.files.items()}
    wrong = [path for path, result in hashed.items() if not _is_right(path, result, plan.planned_at)]
    example = f", but not of {wrong[0].name}" if wrong else ""
    yield f"The hashes of {len(hashed) - len(wrong):,} files are right{example}", not wrong

    outputs = [result.output for result in hashed.values() if result and isinstance(result.output, dict)]
    size = sum(output["size"] for output in outputs if isinstance(output["size"], int))
    total = results.get(plan.totals[-1].job_id)
    yield (
        f"The last total is that of all files: {size:,} bytes",
        total is not None and total.output == {"files": len(outputs), "size": size},
    )
    for name, sentence, state, attempts in (
        ("flaky", "A job that fails twice succeeds at the third attempt", "Succeeded", 3),
        ("broken", "A job that always fails is dead-lettered after its last attempt", "DeadLettered", 2),
        ("needs-success", "A job that needs its success is cancelled", "Cancelled", 0),
        ("needs-end", "A job that only waits for its end runs", "Succeeded", 1),
        ("order", "A job whose worker is killed runs again on another worker", "Succeeded", 2),
    ):
        result = results.get(plan.problems[name].job_id)
        yield sentence, result is not None and result.state == state and result.attempt >= attempts
    order = results.get(plan.problems["order"].job_id)
    yield (
        "That job, an order, charges once, and then waits for an approval",
        order is not None and order.output == {"charges": 1, "approved_by": _APPROVER},
    )


def _is_right(path: Path, result: DemoResult | None, planned_at: float) -> bool:
    """Whether the job has the right hash. Files that were changed or deleted meanwhile are not checked."""
    try:
        if path.stat().st_mtime >= planned_at:
            return True
        expected = {"sha256": _sha256(path), "size": path.stat().st_size}
    except OSError:
        return True
    return result is not None and result.output == expected


def _sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _print_next_steps(settings: Settings, *, keep: bool) -> None:
    print_line("")
    if not keep:
        print_line("To explore the jobs yourself, run `tidelog demo --keep`.")
        return
    folder = Path(settings.postgres.removeprefix("embedded:")).parent
    print_line(f"To explore the jobs, run these commands. Afterwards, delete {folder}.")
    for name, value in _variables(settings).items():
        print_line(f"  export {name}={value}")
    for command in (
        "queues",
        "jobs --state DeadLettered",
        "history problems/flaky",
        "steps problems/order",
        "why problems/needs-success",
    ):
        print_line(f"  tidelog {command}")
