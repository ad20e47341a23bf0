"""Deploys this tree over the last release, goes back, and goes forward again, while jobs run.

It does so with single roles and with `tidelog up`, as docs/runbooks/upgrading.md promises.
Exits with 0 if every job succeeded at its first attempt, ran once and was observed, and no process failed.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from uuid import uuid4

import asyncpg
from tests.providers.kafka import running_kafka
from tests.providers.postgres import create_database, drop_database, running_postgres
from tests.releases.checkout import ROOT, install
from tests.releases.stored import LAST_RELEASE

from tidelog import App, Emitted, Settings

SECONDS = 180
ROUNDS = 8
"""How many rounds of jobs each application must complete after each step."""
APP = "tests.releases.declaring_shop:app"
LOGS = ("postgres", "kafka")
SINGLE_ROLES = ("projector", "engine", "worker", "observer", "client")
ROLES = {
    "projector": ["tidelog", "projector"],
    "engine": ["tidelog", "engine"],
    "worker": ["tidelog", "worker", APP],
    "observer": ["tidelog", "observe", APP],
    "client": ["tests.releases.traffic", "{name}"],
    "up": ["tidelog", "up", APP, "--no-monitor"],
}


class UpgradeFailed(Exception):
    pass


@dataclass
class Process:
    name: str
    role: str
    popen: subprocess.Popen


class Site:
    """The processes of one installation. Each writes its log to the folder."""

    def __init__(self, folder: Path, variables: dict[str, str]) -> None:
        self.folder = folder
        self.running: list[Process] = []
        old = install(LAST_RELEASE.commit) / "venv/bin/python"
        self._pythons = {"old": old, "new": sys.executable}
        self._environment = {name: value for name, value in os.environ.items() if "TIDELOG_" not in name}
        self._environment |= {**variables, "PYTHONPATH": str(ROOT)}
        self.settings = Settings(
            **{name.removeprefix("TIDELOG_").lower(): variables[name] for name in variables}
        )
        self._numbers = count()

    def run(self, age: str, *arguments: str) -> str:
        command = [self._pythons[age], "-m", "tidelog", *arguments]
        done = subprocess.run(command, cwd=self.folder, env=self._environment, capture_output=True, text=True)
        if done.returncode:
            raise UpgradeFailed(f"the {age} `tidelog {' '.join(arguments)}` failed: {done.stderr}")
        return done.stdout

    def start(self, age: str, role: str) -> Process:
        name = f"{age}-{role}-{next(self._numbers)}"
        command = [self._pythons[age], "-m", *(part.format(name=name) for part in ROLES[role])]
        with (self.folder / f"{name}.log").open("w") as log:
            popen = subprocess.Popen(command, cwd=self.folder, env=self._environment, stdout=log, stderr=log)
        self.running.append(Process(name, role, popen))
        return self.running[-1]

    def stop(self, *processes: Process) -> None:
        for process in processes:
            self.running.remove(process)
            process.popen.terminate()
            try:
                code = process.popen.wait(SECONDS)
            finally:
                process.popen.kill()
            if code:
                raise UpgradeFailed(f"{process.name} stopped with exit code {code}")

    def kill_all(self) -> None:
        for process in self.running:
            process.popen.kill()
            process.popen.wait()

    def lines(self, pattern: str) -> list[str]:
        files = self.folder.glob(pattern)
        return [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]

    def wait_until(self, what: str, condition) -> None:
        deadline = time.monotonic() + SECONDS
        while not condition():
            for process in self.running:
                if process.popen.poll() is not None:
                    raise UpgradeFailed(f"{process.name} ended with exit code {process.popen.returncode}")
            if time.monotonic() > deadline:
                raise UpgradeFailed(f"waited {SECONDS} s for {what}")
            time.sleep(0.2)

    def keep_working(self, step: str) -> None:
        """Wait until all roles have started, and each application has then completed some rounds."""
        applications = [each.name for each in self.running if each.role == "client"]
        roles = [each.name for each in self.running if each.name not in applications]
        self.wait_until("the roles to start", lambda: all(self.lines(f"{name}.log") for name in roles))
        goals = {name: len(self.lines(f"{name}.txt")) + ROUNDS for name in applications}
        self.wait_until(
            f"jobs after this step: {step}",
            lambda: all(len(self.lines(f"{name}.txt")) >= goal for name, goal in goals.items()),
        )
        print(f"  {step}", flush=True)  # noqa: T201


def enqueue_for_later(site: Site) -> None:
    """This job waits through all later deploys and rebuilds."""
    site.run("new", "enqueue", "echo", "--queue", "later", "--delay", "3600", "--timeout", str(SECONDS))


def enqueue_saga(site: Site) -> None:
    site.run("new", "enqueue", "saga", "--queue", "trips", "--key", "saga", "--timeout", str(SECONDS))


def has_new_tables(site: Site) -> bool:
    try:
        site.run("new", "doctor", "--only", "postgres")
    except UpgradeFailed:
        return False
    return True


def deploy(site: Site, age: str, roles: Sequence[str]) -> None:
    """Start these roles at once, and then stop all earlier processes, as an ordinary deploy does."""
    earlier = list(reversed(site.running))
    for role in roles:
        if (age, role) == ("new", "client"):  # without `init`, its reads may fail until a role has upgraded
            site.wait_until("the upgrade of the tables", lambda: has_new_tables(site))
        site.start(age, role)
    site.keep_working(f"the {age} release runs beside the other one: {', '.join(roles)}")
    site.stop(*earlier)
    site.keep_working(f"only the {age} release runs")


def go_back_and_forth(site: Site) -> None:
    for roles in (SINGLE_ROLES, ("up", "client")):
        deploy(site, "new", roles)  # without `init`, so the start upgrades the schemas
        if roles is SINGLE_ROLES:
            enqueue_for_later(site)
        site.run("old", "init")
        deploy(site, "old", roles)
        site.run("old", "rebuild")
        site.run("old", "doctor", "--only", "log,postgres,rejects")
        site.keep_working("the old release has rebuilt the tables")
    deploy(site, "new", SINGLE_ROLES)
    enqueue_saga(site)


async def _outcomes(dsn: str) -> dict[str, str]:
    connection = await asyncpg.connect(dsn)
    try:
        # A stopping worker returns a job that it has not started, and that attempt does not count.
        rows = await connection.fetch(
            "SELECT job_id, state || ' at attempt ' || attempt - returned FROM tidelog.jobs"
        )
    finally:
        await connection.close()
    return dict(map(tuple, rows))


async def _declarations(dsn: str) -> list[str]:
    """Each change of the declared limit and of the three declared schedules."""
    connection = await asyncpg.connect(dsn)
    try:
        rows = await connection.fetch("SELECT action FROM tidelog.audit WHERE actor LIKE 'app%' ORDER BY 1")
    finally:
        await connection.close()
    return [row["action"] for row in rows]


async def _emitted(settings: Settings) -> list[str]:
    async with App(settings).client() as client, asyncio.timeout(SECONDS):
        updates = client.follow(await client.enqueue("book", {}, queue="trips"))
        return [value async for each in updates if isinstance(each, Emitted) for value in each.values]


def audit(site: Site, dsn: str) -> int:
    """Returns the number of jobs."""
    site.stop(*(process for process in site.running if process.role == "client"))
    jobs = {job_id for line in site.lines("*-*.txt") for job_id in line.split()}

    def unfinished() -> dict[str, str | None]:
        outcomes = asyncio.run(_outcomes(dsn))
        return {job: outcomes.get(job) for job in jobs if outcomes.get(job) != "Succeeded at attempt 1"}

    try:
        site.wait_until("the observer", lambda: jobs <= set(site.lines("events.txt")))
        site.wait_until("the projector", lambda: not unfinished())
    except UpgradeFailed as error:
        raise UpgradeFailed(f"{error}: {unfinished()}") from None
    site.wait_until("the saga", lambda: "Cancelled" in asyncio.run(_outcomes(dsn))["trips/saga"])
    if site.lines("saga.txt") != ["charge", "refund"]:
        raise UpgradeFailed(f"the saga did {site.lines('saga.txt')}")
    runs = Counter(site.lines("runs.txt"))
    effects = jobs | {f"{job} ship" for job in jobs if job.startswith("trips/")}
    if repeated := {job: runs[job] for job in effects if runs[job] != 1}:
        raise UpgradeFailed(f"these jobs did not run once: {repeated}")
    site.run("new", "cancel", "--queue", "later", "--state", "Scheduled")
    states = [
        job["state"] for job in json.loads(site.run("new", "jobs", "--queue", "later", "--json"))["jobs"]
    ]
    if states != ["Cancelled"]:
        raise UpgradeFailed(
            f"a job that was enqueued during the upgrade is {states} after a cancel by filter"
        )
    if (values := asyncio.run(_emitted(site.settings))) != ["shipped"]:
        raise UpgradeFailed(f"a follower has got {values}")
    if (changes := asyncio.run(_declarations(dsn))) != [*["put_schedule"] * 3, "set_concurrency_limit"]:
        raise UpgradeFailed(f"the declarations have changed by {changes}")
    site.stop(*reversed(site.running))
    return len(jobs)


def upgrade(server: str, kafka: str | None, folder: Path) -> int:
    dsn = asyncio.run(create_database(server))
    variables = {"TIDELOG_POSTGRES": dsn, "TIDELOG_PARTITIONS": "4"}
    if kafka is not None:
        variables |= {"TIDELOG_LOG": f"kafka://{kafka}", "TIDELOG_PREFIX": f"upgrade-{uuid4().hex[:8]}"}
    site = Site(folder, variables)
    try:
        site.run("old", "init")
        for role in SINGLE_ROLES:
            site.start("old", role)
        site.keep_working(f"{LAST_RELEASE} runs")
        go_back_and_forth(site)
        return audit(site, dsn)
    finally:
        site.kill_all()
        asyncio.run(drop_database(server, dsn))


def main() -> int:
    parser = argparse.ArgumentParser(prog="make upgrade", description=__doc__)
    parser.add_argument("--log", choices=LOGS, help="default: both")
    given = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="tidelog-upgrade-"))
    failures = 0
    with ExitStack() as servers:
        postgres, kafka = servers.enter_context(running_postgres()), None
        for log in [given.log] if given.log else LOGS:
            if log == "kafka":
                (folder / "kafka").mkdir()
                kafka = servers.enter_context(running_kafka(folder / "kafka")).address
            logs = folder / f"on-{log}"
            logs.mkdir()
            print(f"From {LAST_RELEASE} on {log}, with logs in {logs}", flush=True)  # noqa: T201
            try:
                jobs = upgrade(postgres, kafka, logs)
                verdict = f"Passed: {jobs} jobs ran once, and none failed."
            except UpgradeFailed as error:
                verdict, failures = f"FAILED: {error}", failures + 1
            print(verdict, flush=True)  # noqa: T201
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
