"""Upgrades a running installation from each release to this tree, as docs/runbooks/upgrading.md describes.

It then upgrades another one in the reverse order, as happens when an application gets the release first.
With the last release, it also goes forward, back and forward again, with single roles and with `tidelog up`.
On Postgres, it also replaces a `tidelog up` of 0.9.0 whose commands take that release's shortcut.
Exits with 0 if every job succeeded at its first attempt, ran once and was observed, and no process failed.
"""

from __future__ import annotations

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
from tests.releases import depot
from tests.releases.checkout import ROOT, install
from tests.releases.stored import RELEASES, Release

from tidelog import App, Emitted, Settings

SECONDS = 180
ROUNDS = 8
"""How many rounds of jobs each application must complete after each step."""
APP = "tests.releases.strict_shop:app"
ORDERS = ("right", "reverse", "back", "shortcut")
SINGLE_ROLES = ("projector", "engine", "worker", "observer", "client")
ROLES = {
    "projector": ["tidelog", "projector"],
    "engine": ["tidelog", "engine"],
    "worker": ["tidelog", "worker", APP],
    "observer": ["tidelog", "observe", APP],
    "client": ["tests.releases.traffic", "{name}"],
    "producer": ["tests.releases.traffic", "{name}", "--enqueue-only"],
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

    def __init__(self, folder: Path, variables: dict[str, str], release: Release) -> None:
        self.folder = folder
        self.running: list[Process] = []
        old = install(release.json("release.json")["commit"]) / "venv/bin/python"
        self._pythons = {"old": old, "new": sys.executable}
        self._environment = {name: value for name, value in os.environ.items() if "TIDELOG_" not in name}
        self._environment |= {**variables, "PYTHONPATH": str(ROOT)}
        self.settings = Settings(
            **{name.removeprefix("TIDELOG_").lower(): variables[name] for name in variables}
        )
        self._numbers = count()
        self.is_on_postgres = "TIDELOG_LOG" not in variables

    def run(self, age: str, *arguments: str) -> str:
        command = [self._pythons[age], "-m", "tidelog", *arguments]
        done = subprocess.run(command, cwd=self.folder, env=self._environment, capture_output=True, text=True)
        if done.returncode:
            raise UpgradeFailed(f"the {age} `tidelog {' '.join(arguments)}` failed: {done.stderr}")
        return done.stdout

    def expect_refusal(self, age: str, *arguments: str, saying: str) -> None:
        """The command must say this. A role may keep running, and say it again."""
        name = f"refused-{next(self._numbers)}.log"
        with (self.folder / name).open("w") as log:
            command = [self._pythons[age], "-m", "tidelog", *arguments]
            popen = subprocess.Popen(command, cwd=self.folder, env=self._environment, stdout=log, stderr=log)
        try:
            self.wait_until(f"{saying!r} in {name}", lambda: saying in " ".join(self.lines(name)))
        finally:
            popen.kill()
            popen.wait()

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
        applications = [each.name for each in self.running if each.role in ("client", "producer")]
        roles = [each.name for each in self.running if each.name not in applications]
        self.wait_until("the roles to start", lambda: all(self.lines(f"{name}.log") for name in roles))
        goals = {name: len(self.lines(f"{name}.txt")) + ROUNDS for name in applications}
        self.wait_until(
            f"jobs after this step: {step}",
            lambda: all(len(self.lines(f"{name}.txt")) >= goal for name, goal in goals.items()),
        )
        print(f"  {step}", flush=True)  # noqa: T201


def enqueue_for_later(site: Site) -> None:
    """A new projector gives this job a version, which an engine of 0.1.0 does not know."""
    site.run("new", "enqueue", "echo", "--queue", "later", "--delay", "3600", "--timeout", str(SECONDS))


def enqueue_saga(site: Site) -> None:
    site.run("new", "enqueue", "saga", "--queue", "trips", "--key", "saga", "--timeout", str(SECONDS))


def upgrade_one_at_a_time(site: Site, old: dict[str, Process], *, needs_finalizing: bool) -> None:
    site.run("new", "init")
    site.keep_working("init")
    for role in SINGLE_ROLES:
        site.start("new", role)
        site.keep_working(f"a new {role} beside the old one")
        if role == "worker":
            enqueue_saga(site)
        if role == "engine":
            for restarted in ("engine", "worker", "observer", "client"):
                site.stop(old[restarted])
                old[restarted] = site.start("old", restarted)
            site.keep_working("the old engine, worker, observer and client have restarted")
        site.stop(old[role])
        site.keep_working(f"the old {role} has stopped")
        if role == "projector":
            enqueue_for_later(site)
        if role == "observer" and needs_finalizing:
            site.expect_refusal("new", "init", "--finalize", saying="0.2.0 is using the log")
    site.run("new", "init", "--finalize")
    site.keep_working("the upgrade is finalized")
    if needs_finalizing:
        for arguments in (["engine"], ["worker", APP], ["observe", APP], ["enqueue", "echo"]):
            site.expect_refusal("old", *arguments, saying="Upgrade")
        site.keep_working("an old engine, worker, observer and client were refused")


def upgrade_in_reverse(site: Site, old: dict[str, Process], release: Release) -> None:
    must_wait = release.is_before("0.6.0")
    if release.version == "0.4.0":  # new handlers cannot read its tables
        site.run("new", "init")
    for role in ("worker", "engine", "projector"):
        if role == "projector":
            site.run("new", "init")
        new = site.start("new", role)
        site.keep_working(f"a new {role} beside the old one")
        site.stop(old[role])
        site.keep_working(f"the old {role} has stopped")
        if role == "worker" and must_wait != ("Upgrade the engines" in str(site.lines(f"{new.name}.log"))):
            raise UpgradeFailed(f"{new.name} is wrong about whether its engine is too old")
        if role == "worker":
            enqueue_saga(site)
        if role == "worker" and release.is_before("0.7.0"):
            log = f"{new.name}.log"
            site.wait_until("the saga to wait", lambda log=log: "Job trips/saga" in str(site.lines(log)))
            if site.lines("saga.txt"):
                raise UpgradeFailed("a saga has begun with an engine that knows no undos")
    enqueue_for_later(site)


def deploy(site: Site, age: str, roles: Sequence[str]) -> None:
    """Start these roles at once, and then stop all earlier processes, as an ordinary deploy does."""
    earlier = list(reversed(site.running))
    for role in roles:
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


def upgrade_from_the_shortcut(site: Site, old: dict[str, Process]) -> None:
    def copied_replies() -> int:
        replies = asyncio.run(depot.read(site.settings.log, site.settings.topics.replies))
        return sum("copied" in dict(reply.headers) for reply in replies)

    site.run("new", "init")
    for role in ("projector", "worker", "engine", "observer", "client"):
        before = copied_replies()
        site.start("new", role)
        site.keep_working(f"a new {role} beside the old `tidelog up`")
        if role == "projector":
            site.wait_until("a reply to take the shortcut", lambda before=before: copied_replies() > before)
    enqueue_saga(site)
    site.stop(old["up"], old["client"])
    site.keep_working("the old processes have stopped")
    enqueue_for_later(site)


def upgrade_from_0_1_0(site: Site, old: dict[str, Process]) -> None:
    """Its processes refuse a later schema in Postgres, and its engines and observers some later state."""
    producer = site.start("old", "producer")
    site.stop(old["client"], old["worker"], old["projector"])
    site.run("new", "init")
    site.start("new", "projector")
    site.keep_working("init and a new projector, without workers and without clients that read")
    enqueue_for_later(site)
    site.stop(old["engine"])
    for role in ("engine", "worker", "client"):
        site.start("new", role)
    site.keep_working("a new engine, worker and client")
    enqueue_saga(site)
    site.stop(producer, old["observer"])
    producer, observer = site.start("old", "producer"), site.start("old", "observer")
    site.keep_working("the old producer and observer have restarted")
    site.stop(producer, observer)
    site.start("new", "observer")
    site.keep_working("a new observer")
    site.run("new", "observers", "redrive", "audit")  # the old one cannot read the saga, which has no payload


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
    site.stop(*reversed(site.running))
    return len(jobs)


def upgrade(release: Release, server: str, kafka: str | None, folder: Path, order: str) -> int:
    dsn = asyncio.run(create_database(server))
    variables = {"TIDELOG_POSTGRES": dsn, "TIDELOG_PARTITIONS": "4"}
    if kafka is not None:
        variables |= {"TIDELOG_LOG": f"kafka://{kafka}", "TIDELOG_PREFIX": f"upgrade-{uuid4().hex[:8]}"}
    roles = SINGLE_ROLES
    if order == "shortcut":
        variables["TIDELOG_SHORTCUT"], roles = "on", ["up", "client"]
    site = Site(folder, variables, release)
    try:
        site.run("old", "init")
        old = {role: site.start("old", role) for role in roles}
        site.keep_working(f"{release} runs")
        if order == "reverse":
            upgrade_in_reverse(site, old, release)
        elif order == "back":
            go_back_and_forth(site)
        elif order == "shortcut":
            upgrade_from_the_shortcut(site, old)
        elif release.version == "0.1.0":
            upgrade_from_0_1_0(site, old)
        else:
            upgrade_one_at_a_time(
                site, old, needs_finalizing=site.is_on_postgres and release.version == "0.2.0"
            )
        return audit(site, dsn)
    finally:
        site.kill_all()
        asyncio.run(drop_database(server, dsn))


def main() -> int:
    parser = argparse.ArgumentParser(prog="make upgrade", description=__doc__)
    parser.add_argument("--release", choices=list(map(str, RELEASES)), help="default: each")
    parser.add_argument("--log", choices=("postgres", "kafka"), help="default: both")
    parser.add_argument("--order", choices=ORDERS, help="default: each")
    given = parser.parse_args()
    cases = [
        (release, log, order)
        for log in ("postgres", "kafka")
        for release in RELEASES
        for order in ORDERS
        if given.order in (None, order) and (order == "right" or not release.is_before("0.4.0"))
        if given.release in (None, release.version) and given.log in (None, log)
        if (release.version, log) != ("0.1.0", "postgres")
        if order != "shortcut" or (release.version, log) == ("0.9.0", "postgres")
        if order != "back" or release == RELEASES[-1]
    ]
    if not cases:
        parser.error(
            "0.1.0 had no log in Postgres, engines before 0.4.0 reject new workers' claims, only the last"
            " release may come back, and only 0.9.0 had the shortcut, on Postgres"
        )
    folder = Path(tempfile.mkdtemp(prefix="tidelog-upgrade-"))
    failures = 0
    with ExitStack() as servers:
        postgres, kafka = servers.enter_context(running_postgres()), None
        for release, log, order in cases:
            if log == "kafka" and kafka is None:
                (folder / "kafka").mkdir()
                kafka = servers.enter_context(running_kafka(folder / "kafka")).address
            logs = folder / f"{release}-{log}-{order}"
            logs.mkdir()
            print(f"From {release} on {log} in the {order} order, with logs in {logs}", flush=True)  # noqa: T201
            try:
                jobs = upgrade(release, postgres, kafka, logs, order)
                verdict = f"Passed: {jobs} jobs ran once, and none failed."
            except UpgradeFailed as error:
                verdict, failures = f"FAILED: {error}", failures + 1
            print(verdict, flush=True)  # noqa: T201
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
