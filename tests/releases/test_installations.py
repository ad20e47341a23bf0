"""An installation that a release has stored opens whole, and each of its waiting jobs runs exactly once."""

import asyncio
import shutil
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime

import asyncpg
import pytest
from rocksdict import Options, Rdict
from tests.cli.running import Installation
from tests.providers.waiting import wait_until
from tests.releases import depot, kitchen, library, newsroom, sagas, studio, travel, vault
from tests.releases.checkout import ROOT
from tests.releases.stored import FOLDER, KEEP_EVERYTHING, RELEASES, migrations

from tidelog import App, Duplicate, Settings
from tidelog.log.address import open_log

TICKS = "orders/every-minute@"
SHOP_QUEUES = ("orders", "billing", "mail", "reports")
THROUGHPUT = "SELECT * FROM public.throughput ORDER BY queue"


@pytest.fixture(params=RELEASES, ids=str)
def release(request):
    return request.param


@pytest.fixture
async def installation(release, postgres_dsn, tmp_path, monkeypatch):
    await release.restore(postgres_dsn, tmp_path)
    if release.has("stores.json.gz"):
        async with await open_log(postgres_dsn) as log:
            release.restore_stores(log.address, tmp_path)
    for application in ("shop.py", "vault.py"):
        shutil.copy(FOLDER / application, tmp_path)
    monkeypatch.chdir(tmp_path)
    return Installation(tmp_path, KEEP_EVERYTHING).having(postgres=postgres_dsn)


def lines(file):
    """The job ids in a journal of `shop.py`, without the jobs of the schedule that keeps ticking."""
    found = file.read_text(encoding="utf-8").split() if file.exists() else []
    return Counter(job_id for job_id in found if not job_id.startswith(TICKS))


def assert_contains(found, stored, path="the document"):
    """Later releases may add fields."""
    if isinstance(stored, dict):
        for name, value in stored.items():
            assert name in found, f"{path} has lost {name}"
            assert_contains(found[name], value, f"{path}.{name}")
    elif isinstance(stored, list):
        assert len(found) == len(stored), path
        for index, value in enumerate(stored):
            assert_contains(found[index], value, f"{path}[{index}]")
    else:
        assert found == stored, path


def assert_reads_as_stored(installation, stored):
    for job_id, job in stored["jobs"].items():
        assert_contains(installation.job(job_id), job, job_id)
    for name in ("queues", "schedules", "observers"):
        # These depend on the time of the question.
        timeless = [
            {
                field: value
                for field, value in item.items()
                if field not in ("lag_seconds", "due", "oldest_due")
            }
            for item in stored[name]
        ]
        assert_contains(installation.json(name)[name], timeless, name)


def next_tick(installation):
    return datetime.fromisoformat(installation.json("schedule", "orders/every-minute")["next_due"])


async def query(dsn, text):
    connection = await asyncpg.connect(dsn)
    try:
        return [tuple(row) for row in await connection.fetch(text)]
    finally:
        await connection.close()


async def repack(dsn):
    """Pack the stored records into blocks."""
    async with await open_log(dsn) as log:
        return await log.clean()


async def run_waiting_jobs(dsn, jobs, waiting):
    """Opens every gate that the stored jobs wait at. Returns their outputs."""
    async with App(Settings(postgres=dsn)).client() as client:
        await client.resume_queue("reports", timeout=60)
        for job_id in ("orders/later", "billing/postponed"):
            await client.reschedule(job_id)
        for job_id in ("billing/paid", "orders/purged") if "orders/paused" in jobs else ("billing/paid",):
            queue, key = job_id.split("/")
            with pytest.raises(Duplicate):
                await client.enqueue("echo", {"text": "again"}, queue=queue, key=key, on_duplicate="raise")
        if "orders/paused" in jobs:
            await client.resume_job("orders/paused")
            await client.close_batch("billing/open-batch")
            assert await client.signal("approval", queue="orders") == 1
        triggered = await client.trigger_schedule("orders/leap-day")
        ended = {job_id: await client.wait(job_id, 60) for job_id in (*waiting, triggered)}
        paid, schedule = await client.get("billing/paid"), await client.schedule("orders/leap-day")
    assert (type(paid.payload), type(paid.output), paid.tags) == (bytes, bytes, ("vip", ("customer", "42")))
    assert {type(each.tags) for each in (paid, schedule, *ended.values())} == {tuple}
    assert {job_id: job.state for job_id, job in ended.items()} == dict.fromkeys(ended, "Succeeded")
    return {job_id: job.output_value for job_id, job in ended.items()}


def test_a_stored_installation_opens_whole_and_its_waiting_jobs_run_once(release, installation, postgres_dsn):
    stored = release.json("installation.json")
    jobs = stored["jobs"]
    assert len({job["state"] for job in jobs.values()}) == 7
    throughput = asyncio.run(query(postgres_dsn, THROUGHPUT))
    assert throughput

    initialised = installation.run("init")
    assert initialised.exit_code == 0, initialised.output
    has_new_migrations = migrations(ROOT).keys() != release.json("release.json")["migrations"].keys()
    assert ("upgraded the schema from version" in initialised.stdout) == has_new_migrations
    assert asyncio.run(repack(postgres_dsn)) > 0
    assert_reads_as_stored(installation, stored)
    assert set(throughput) <= set(asyncio.run(query(postgres_dsn, THROUGHPUT)))

    waiting = [
        job_id for job_id, job in jobs.items() if not job["terminal_at"] and job["queue"] in SHOP_QUEUES
    ]
    waiting += stored["undecided"]
    started = datetime.now(UTC)
    with installation.start("up", "shop:app", "--no-monitor", "--queues", ",".join(SHOP_QUEUES)) as process:
        process.expect("Tidelog is up")
        outputs = asyncio.run(run_waiting_jobs(postgres_dsn, jobs, waiting))
        assert installation.run("observers", "redrive", "audit").exit_code == 0
        ran = {job_id for job_id in outputs if not job_id.startswith(TICKS)}
        ended = {job_id for job_id, job in jobs.items() if job["state"] in ("Succeeded", "DeadLettered")}
        to_observe = {*ran, *ended}.difference(stored["observed"])
        wait_until(lambda: to_observe <= lines(installation.folder / "events.txt").keys())
        wait_until(lambda: next_tick(installation) > started)
        process.stop()

    assert lines(installation.folder / "runs.txt") == Counter(ran)
    assert lines(installation.folder / "events.txt") == Counter(to_observe)
    assert outputs["mail/receipt"] == "> first"
    assert installation.job("billing/leased")["attempt"] == 2
    for job_id, job in jobs.items():
        if job["terminal_at"]:
            assert_contains(installation.job(job_id), job, job_id)


@pytest.mark.parametrize("release", RELEASES[:2], ids=str)
def test_before_the_upgrade_commands_say_to_run_init(installation):
    for command in ("doctor", "job billing/paid", "queues", "schedules", "workers", "observers", "retention"):
        result = installation.run(*command.split())
        said = " ".join(result.output.split())
        assert result.exit_code == 0 or "`tidelog init`" in said, said
        assert not any(sql in said for sql in ("does not exist", "HINT")), said
        assert said.count("older than this release") <= 1, said


@pytest.mark.parametrize("release", RELEASES[2:], ids=str)
def test_stored_jobs_with_steps_waits_and_data_keys_finish(installation, postgres_dsn):
    async def finish():
        async with App(Settings(postgres=postgres_dsn), encryption=vault.app.encryption).client() as client:
            for key in ("sleeping", "side-by-side", "snoozing"):
                await client.reschedule(f"vault/{key}", timeout=60)
            await client.signal_job("vault/unapproved", "late", "cy")
            keys = ("ann", "sleeping", "in-line", "unapproved", "side-by-side", "snoozing")
            return {key: (await client.wait(f"vault/{key}", 60)).output_value for key in keys}

    assert installation.run("init").exit_code == 0
    with installation.start("up", "vault:app", "--no-monitor") as process:
        process.expect("Tidelog is up")
        outputs = asyncio.run(finish())
        process.stop()

    assert outputs == {
        "ann": "hello ann",
        "sleeping": "ann paid 39.98",
        "in-line": "hello again",
        "unapproved": "approved by cy",
        "side-by-side": "reminded",
        "snoozing": {"page": 7},
    }
    assert lines(installation.folder / "steps.txt") == {"vault/sleeping:second": 1}


@pytest.mark.parametrize("release", RELEASES[3:], ids=str)
def test_stored_jobs_with_calls_failures_and_erasures_keep_their_branches(installation, postgres_dsn):
    by_wallet = "wallet after declined with code 51"
    expected = {
        "calling": "train (DeadLettered) and room 7 for 39.98",
        "failed-call": "flight",
        "caught": by_wallet,
        "caught-encrypted": by_wallet,
        "withdrawn": "card",
        **dict.fromkeys(("timeout", "wait_for", "nested"), "wallet"),
    }

    async def finish():
        async with App(Settings(postgres=postgres_dsn), encryption=travel.app.encryption).client() as client:
            for key in ("caught", "caught-encrypted", "erased", "withdrawn", "timeout", "wait_for", "nested"):
                await client.reschedule(f"travel/{key}", timeout=60)
            await client.signal_job("agency/hotel", "room", "room 7")
            await client.requeue("travel/failed-call")
            erased = await client.wait("travel/erased", 60)
            return erased, {key: (await client.wait(f"travel/{key}", 60)).output_value for key in expected}

    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    assert installation.run("init").exit_code == 0
    with installation.start("up", "tests.releases.travel:app", "--no-monitor") as process:
        process.expect("Tidelog is up")
        erased, outputs = asyncio.run(finish())
        process.stop()

    assert outputs == expected
    assert erased.state == "Quarantined"
    assert lines(installation.folder / "steps.txt") == {
        "travel/failed-call:flight": 1,
        "travel/withdrawn:card": 1,
    }


@pytest.mark.parametrize("queue", studio.APPS)
@pytest.mark.parametrize("release", RELEASES[4:], ids=str)
def test_stored_durable_jobs_and_large_values_finish_without_repeating_steps(
    installation, postgres_dsn, queue
):
    expected = {
        "crashed": "39.98 from the bank",
        "sleeping": "bill of 39.98 after Declined: declined with code 51",
        "between_tries": "the agent has left",
        "failed": "19.99 by card",
        "waiting": "19.99 approved by cy",
        "racing": "savings, approved by cy",
        "gathering": [studio.REMARKS, "take 1", "take 2", "last"],
        "branching": ["take 3", "DeadLettered", "short"],
        "large": [studio.SCRIPT, studio.SCRIPT.upper(), studio.REMARKS],
        "large_output": studio.SCRIPT,
    }

    async def finish():
        settings = Settings(postgres=postgres_dsn, large_values="postgres")
        async with App(settings, encryption=studio.APPS[queue].encryption).client() as client:
            for key in ("sleeping", "between_tries", "large"):
                await client.reschedule(f"{queue}/{key}", timeout=60)
            for key in ("waiting", "racing"):
                await client.signal_job(f"{queue}/{key}", "approval", "cy", timeout=60)
            for number in (3, 2, 1):
                await client.signal_job(
                    f"{queue}-set/open-{number}", "approval", f"take {number}", timeout=60
                )
            await client.requeue(f"{queue}/failed", timeout=60)
            return {key: (await client.wait(f"{queue}/{key}", 60)).output_value for key in expected}

    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    installation = installation.having(large_values="postgres")
    assert installation.run("init").exit_code == 0
    # Each application has stored a payload, a step, a signal, an output, and the output of a child.
    assert asyncio.run(query(postgres_dsn, "SELECT count(*) FROM tidelog.large_values")) == [(10,)]
    assert ("data_key" in installation.job(f"{queue}/large")["payload"]) == (queue == "encrypted")
    with installation.start("up", f"tests.releases.studio:{queue}", "--no-monitor") as process:
        process.expect("Tidelog is up")
        outputs = asyncio.run(finish())
        process.stop()

    assert outputs == expected
    remaining = (
        "crashed:bank",
        "sleeping:bill",
        "between_tries:agent",
        "failed:card",
        "gathering:last",
        "branching:cut-open-3",
    )
    assert lines(installation.folder / "steps.txt") == {f"{queue}/{step}": 1 for step in remaining}


@pytest.mark.parametrize("release", RELEASES[5:], ids=str)
def test_stored_marks_notes_dropped_tries_and_cursors_guide_the_next_version(installation, postgres_dsn):
    expected = {
        "crowded": "ConnectionError",
        "failed_race": "invited",
        "cleaned_up": "cash at the side",
        "paging": [3, 5],
        "early": 1,
    }

    def column(text):
        return {value for (value,) in asyncio.run(query(postgres_dsn, text))}

    async def finish():
        async with App(Settings(postgres=postgres_dsn)).client() as client:
            for key in ("crowded", "cleaned_up", "paging", "early"):
                await client.reschedule(f"theatre/{key}", timeout=60)
            for key in ("undone", "failed_race"):
                await client.requeue(f"theatre/{key}")
            async with asyncio.timeout(60):
                while not (await client.get("theatre/failed_race")).wait:  # noqa: ASYNC110  a worker ends it
                    await asyncio.sleep(0.05)
            await client.signal_job("theatre/failed_race", "invitation")
            undone = await client.wait("theatre/undone", 60)
            return undone, {key: (await client.wait(f"theatre/{key}", 60)).output_value for key in expected}

    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    assert installation.run("init").exit_code == 0
    marks = column("SELECT json_array_elements_text(marks) FROM tidelog.job_steps WHERE job_id !~ '^sagas/'")
    assert marks == {"undo", "fallback", "lost", "cursor", "cleared", "race", "raised"}
    assert column("SELECT name FROM tidelog.job_steps WHERE name LIKE 'f%rehearse'") == {"failed#7:rehearse"}
    assert column("SELECT job_id FROM tidelog.jobs WHERE is_follow_up") == {"theatre/early"}
    failing = "SELECT name FROM tidelog.step_notes WHERE job_id LIKE 'theatre/%' AND error <> ''"
    assert column(failing) == {"rehearse"}
    assert "the actor is ill" in " ".join(installation.run("why", "theatre/crowded").stdout.split())
    with installation.start("up", "tests.releases.theatre:app", "--no-monitor") as process:
        process.expect("Tidelog is up")
        undone, outputs = asyncio.run(finish())
        process.popen.terminate()  # `stop` would refuse the tracebacks of the intended failures
        assert process.end() == 0

    assert outputs == expected
    assert undone.state == "DeadLettered"
    assert "'cancel'" in undone.terminal_cause
    assert not column(failing)
    assert lines(installation.folder / "steps.txt") == {
        "theatre/crowded:rehearse": 2,
        "theatre/failed_race:card": 1,
    }


@pytest.mark.parametrize("release", RELEASES[6:], ids=str)
def test_stored_undos_run_once_in_order_and_lost_commands_are_repeated(release, installation, postgres_dsn):
    stored = release.json("installation.json")["jobs"]
    [sleeping] = [
        job_id for job_id, job in stored.items() if job["queue"] == "undos" and not job["terminal_at"]
    ]
    expected = {
        "waiting": ["undo-car", "undo-seat", "undo-room"],
        "failed": ["undo-car", "undo-seat", "undo-room"],
        "lost-cancel": ["undo-car", "undo-seat", "undo-room"],
        "past-pivot": ["undo-car"],
        "undoing": ["undo-seat", "undo-room"],
        "undo-failed": ["undo-seat", "undo-room"],
        "undone": [],
    }

    async def finish():
        async with App(Settings(postgres=postgres_dsn), encryption=sagas.app.encryption).client() as client:
            await client.reschedule(sleeping)
            for key in ("waiting", "failed", "past-pivot"):
                await client.cancel(f"sagas/{key}")
            await client.requeue("sagas/undo-failed")
            return {key: await client.wait(f"sagas/{key}", 60) for key in (*expected, "lost-signal")}

    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    assert installation.run("init").exit_code == 0
    saved = asyncio.run(query(postgres_dsn, "SELECT DISTINCT action FROM tidelog.lost_changes ORDER BY 1"))
    assert saved == [("cancel",), ("end",), ("signal_job",), ("step",)]
    with installation.start("up", "tests.releases.sagas:app", "--no-monitor") as process:
        process.expect("Tidelog is up")
        assert "Repeated 2 commands" in installation.run("repeat-lost", "--timeout", "60").output
        ended = asyncio.run(finish())
        process.stop()

    assert ended.pop("lost-signal").output_value == "approved by gus"
    assert {job.state for job in ended.values()} == {"Cancelled"}
    ran = [
        line.split(":") for line in (installation.folder / "steps.txt").read_text(encoding="utf-8").split()
    ]
    assert {key: [step for job_id, step in ran if job_id == f"sagas/{key}"] for key in expected} == expected
    assert len(ran) == sum(map(len, expected.values()))


@pytest.mark.parametrize("stores", ["stores.json.gz", "standby.json.gz"])
@pytest.mark.parametrize("release", RELEASES[7:], ids=str)
def test_cold_jobs_and_failed_jobs_of_chunks_finish_from_the_stores_of_either_engine(
    release, installation, postgres_dsn, stores
):
    """Each of the two engines has stored half of the partitions as their owner, and half as their standby."""
    unfinished = library.LOST | library.RETRIED | library.BACKLOG
    folder = installation.folder / ".tidelog/store"

    async def restore_stores():
        shutil.rmtree(folder)
        async with await open_log(postgres_dsn) as log:
            release.restore_stores(log.address, installation.folder, stores)

    def open_stores():
        for path in folder.iterdir():
            with closing(Rdict(str(path), Options(raw_mode=True))) as store:
                yield store

    async def finish():
        async with App(Settings(postgres=postgres_dsn)).client() as client:
            await client.requeue("library/lost", timeout=60)
            for key in library.RETRIED:
                await client.reschedule(f"library/{key}")
            await client.resume_queue("library")
            return {key: await client.wait(f"library/{key}", 60) for key in unfinished}

    asyncio.run(restore_stores())
    for store in open_stores():
        store[b"!"] = b"gone if an engine reads the partition again from its start"
    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    assert installation.run("init").exit_code == 0
    with installation.start("up", "tests.releases.library:app", "--no-monitor") as process:
        process.expect("Tidelog is up")
        ended = asyncio.run(finish())
        process.stop()

    assert {key: job.output_value for key, job in ended.items()} == {
        key: text.upper() for key, text in unfinished.items()
    }
    assert {key for key, job in ended.items() if job.attempt == 2} >= library.RETRIED.keys()
    assert lines(installation.folder / "steps.txt") == {f"library/{key}:index": 1 for key in unfinished}
    assert [b"!" in store for store in open_stores()] == [True] * 12


@pytest.mark.parametrize("release", RELEASES[8:], ids=str)
def test_stored_values_withdrawals_and_jobs_of_the_shortcut_continue(release, installation, postgres_dsn):
    stored = release.json("installation.json")
    [unlogged] = [
        job_id for job_id, job in stored["jobs"].items() if job["queue"] == "newsroom" and not job["attempt"]
    ]
    whole = {"headline": ["headline by Zoë"], "body": ["body by Zoë"]}

    async def read_all(client, followed):
        return {
            key: (await newsroom.read(client, f"newsroom/{key}", shown, after=cursor))[0]
            for key, (shown, cursor) in followed.items()
        }

    async def finish():
        async with App(
            Settings(postgres=postgres_dsn), encryption=newsroom.app.encryption
        ).client() as client:
            before = (await newsroom.read(client, "newsroom/retries"))[0]
            for job_id in ("newsroom/retries", unlogged):
                await client.reschedule(job_id, timeout=60)
            await client.requeue("newsroom/gives-up")
            # The worker starts only now, because the stored retry may be due already.
            with installation.start("worker", "tests.releases.newsroom:app"):
                for job_id in (unlogged, *(f"newsroom/{key}" for key in newsroom.TROUBLES)):
                    assert (await client.wait(job_id, 60)).state == "Succeeded"
            from_the_start = await read_all(client, dict.fromkeys(newsroom.TROUBLES, ((), None)))
            return before, from_the_start, await read_all(client, stored["followed"])

    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    assert installation.run("init").exit_code == 0
    commands = repr(asyncio.run(depot.read(postgres_dsn, Settings().topics.commands)))
    assert ("newsroom/none" in commands, unlogged in commands) == (True, release.version != "0.9.0")
    with installation.start("engine"), installation.start("projector"):
        before, from_the_start, from_the_cursors = asyncio.run(finish())

    assert before == whole | {"body": []}
    assert stored["followed"]["hangs"][0]["body"] == ["draft"]
    assert from_the_start == from_the_cursors == dict.fromkeys(newsroom.TROUBLES, whole)
    remaining = [f"newsroom/{key}:body" for key in ("retries", "gives-up", "hangs")]
    assert lines(installation.folder / "steps.txt") == Counter(
        [*remaining, f"{unlogged}:headline", f"{unlogged}:body"]
    )


@pytest.mark.parametrize("release", RELEASES[9:], ids=str)
def test_a_stored_older_change_stays_spared_after_the_newer_one_is_purged(installation):
    def spared():
        return installation.json("requeue", "--queue", "billing", "--dry-run")["spared"]

    assert installation.run("init").exit_code == 0
    with installation.start("engine"), installation.start("projector"):
        assert installation.run("purge", "billing/new-price", "--timeout", "60").exit_code == 0
        wait_until(lambda: installation.run("job", "billing/new-price").exit_code)
        assert spared() == 1
    assert installation.run("rebuild").exit_code == 0
    assert spared() == 1


@pytest.mark.parametrize("release", RELEASES[10:], ids=str)
def test_stored_failures_keep_what_their_repair_needs_and_a_superseded_change_is_spared(
    installation, postgres_dsn
):
    def are_unneeded_jobs_purged():
        """In each partition, these have ended after the kept jobs."""
        return all(installation.run("job", f"{queue}/unneeded").exit_code for queue in kitchen.QUEUES)

    async def repair():
        async with App(Settings(postgres=postgres_dsn)).client() as client:
            await client.requeue("kitchen/dough", timeout=60)
            await client.revive("pantry/cake", timeout=60)
            cake = await client.wait("pantry/cake", 60)
            await client.requeue("kitchen/dinner", timeout=60)
            dinner = await client.wait("kitchen/dinner", 60)
        return cake.output_value, dinner.output_value

    (installation.folder / "tests").symlink_to(FOLDER.parent)
    (installation.folder / "repaired").touch()
    installation = installation.having(retention_succeeded="1s", retention_cancelled="1s")
    assert installation.run("init").exit_code == 0
    assert installation.json("requeue", "--queue", "kitchen", "--dry-run")["spared"] == 1
    with installation.start("up", "tests.releases.kitchen:app", "--no-monitor") as process:
        process.expect("Tidelog is up")
        wait_until(are_unneeded_jobs_purged)
        outputs = asyncio.run(repair())
        process.stop()

    assert outputs == ("flour and water and jam", ["salad", "soup"])
