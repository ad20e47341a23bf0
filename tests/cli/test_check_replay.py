"""`tidelog check --replay` and `requeue --from-step`: one release leaves waiting jobs, and others follow."""

import asyncio
import runpy
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import orjson
import pytest
from tests.cli.running import SECONDS, Installation, is_alive
from tests.providers import waiting

from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.stopping import StopRequest
from tidelog.runtime.worker_role import open_worker

PRIVATE = "ann_secret"
QUEUE = "replayed"

# RELEASE has the changes of a release, as words. Each job type has the same name as the key of its job.
SOURCE = """\
import asyncio, logging, os, re, sys, time
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

from pydantic import BaseModel

from tidelog import App, GiveUp, JobContext, StepFailed, StrictContext, TryAgain
from tidelog.encryption import Encryption, Keys

RELEASE = os.environ["RELEASE"].split()
CHANGED, STUCK, IS_NEW = "changed" in RELEASE, "stuck" in RELEASE, "first" not in RELEASE
VERSION = 2 if "version" in RELEASE else 1
HOUR = 3_600


def note(what):
    with Path(__file__).with_name("effects").open("a") as file:
        print(what, file=file)


async def do(*_) -> None:
    note("step")


def do_blocking(*_) -> None:
    note("step")


async def long_text(who) -> str:
    note("step")
    return who * 20_000


class Receipt(BaseModel):
    number: int


async def charge() -> Receipt:
    note("step")
    return Receipt(number=1)


async def refuse() -> None:
    note("step")
    raise GiveUp


async def try_later() -> None:
    note("step")
    raise TryAgain(delay=HOUR)


class Order(BaseModel):
    who: str
    if CHANGED:
        is_gift: bool = False


@asynccontextmanager
async def lifespan(app):
    note("enter")
    yield SimpleNamespace(bank=SimpleNamespace(charge=charge))
    note("leave")


async def audit(ctx, call_next):
    if ctx.wire_name == "audited":
        await ctx.step("audit", do)
    await call_next()


app = App(
    lifespan=lifespan,
    thread_hooks=[nullcontext],
    middleware=[audit] * ("static" not in RELEASE),
    encryption=Encryption(Keys({"k": bytes(range(32))}, current="k")),
)


def job(handler):
    removed = ["old"] if "guarded" in RELEASE and handler.__name__ in ("removed", "shortened") else []
    return app.job(handler.__name__, queue="replayed", version=VERSION, removed_steps=removed)(handler)


def is_added(ctx):
    is_wanted = CHANGED or ("added" in RELEASE and ctx.wire_name != "withdrawn")
    return is_wanted and ("guarded" not in RELEASE or ctx.first_version >= 2)


@app.job("pack", queue="replayed-children")
async def pack(order: Order) -> None: ...


if "stepless" in RELEASE:

    @app.job("stepless", queue="replayed")
    async def stepless(ctx: JobContext) -> None:
        await ctx.step("only", do)

    app.schedule("replayed/daily", "0 0 * * *", stepless.job())


@job
async def caller(ctx: StrictContext, who: str) -> None:
    print(who)
    os.write(1, who.encode())
    logging.error(who)
    text = await ctx.step("text", long_text, who)
    await ctx.call(f"pack-{text[:len(who)]}", pack.job(Order(who=who)), key=f"of-{ctx.job_id[9:]}")


@job
async def removed(ctx: StrictContext, who: str) -> None:
    if "timer" in RELEASE:
        await ctx.sleep("timer", 60)
    await ctx.step(who, do)
    if not CHANGED:
        await ctx.step("old", do)
    await ctx.sleep("rest", HOUR)


if "static" in RELEASE:

    @job
    async def shortened(ctx: StrictContext, who: str) -> None:
        await ctx.sleep("rest", HOUR)

else:

    @job
    async def shortened(ctx: StrictContext, who: str) -> None:
        await ctx.step("old", do)
        await ctx.sleep("rest", HOUR)


@job
def plain(ctx: StrictContext, who: str) -> None:
    if is_added(ctx):
        ctx.step_blocking("first", do_blocking)
    ctx.step_blocking(f"mail-{who}", do_blocking)
    ctx.sleep_blocking("rest", HOUR)


@job
async def racing(ctx: StrictContext, who: str) -> None:
    async def work():
        if is_added(ctx):
            await ctx.step("check-address", do)
        await ctx.step("charge", do)
        await ctx.wait_for("in-stock", timeout=HOUR)

    await ctx.race("order", work=work(), withdrawn=ctx.wait_for("withdrawal", timeout=HOUR))


@job
async def withdrawn(ctx: StrictContext, who: str) -> None:
    await racing.function(ctx, who)


@job
async def only_waits(ctx: StrictContext, who: str) -> None:
    if is_added(ctx) or "pause" in RELEASE:
        await ctx.sleep("timer", 60)
    await ctx.wait_for("approval", timeout=HOUR)


@job
async def skips_wait(ctx: StrictContext, who: str) -> None:
    await ctx.step("first", do)
    if not CHANGED:
        await ctx.wait_for("approval#1", timeout=HOUR)


@job
async def returns_early(ctx: StrictContext, who: str) -> str:
    await ctx.step("first", do)
    if not CHANGED:
        await ctx.step("last", do)
        await ctx.sleep("rest", HOUR)
    return who * (100_000 if STUCK else 1)


@job
async def raises(ctx: StrictContext, who: str) -> None:
    if CHANGED:
        raise KeyError(who)
    await ctx.sleep("rest", HOUR)


@job
async def retyped(ctx: StrictContext, who: str) -> None:
    local = charge if CHANGED else long_text
    await ctx.step("value", local, who)
    await ctx.sleep("rest", HOUR)


@job
async def audited(ctx: StrictContext, who: str) -> None:
    await ctx.race("soon", timer=ctx.sleep("timer", 0), answer=ctx.wait_for("answer", timeout=HOUR))
    await ctx.sleep("rest", HOUR)


@job
async def running(ctx: StrictContext, who: str) -> None:
    await ctx.step("done", do)
    await ctx.dependency_output("replayed/ended")
    await ctx.step("next", do if IS_NEW else asyncio.Event().wait)


@job
async def ended(ctx: StrictContext, who: str) -> None: ...


@job
async def stateful(ctx: StrictContext, who: str) -> None:
    receipt = await ctx.step("charge", ctx.state.bank.charge)
    await ctx.sleep(f"rest-{receipt.number}", HOUR)


@job
async def requeued(ctx: StrictContext, who: str) -> None:
    try:
        await ctx.step("book", do if ctx.tag("failed") else refuse)
    except StepFailed:
        await ctx.step("undo", do)
        ctx.add_tag("failed", "once")
        raise
    await ctx.sleep("rest", HOUR)


@job
async def sends(ctx: StrictContext, who: str) -> None:
    if STUCK:
        async with app.client() as client:
            for call in (
                ctx.client.enqueue("ended", queue="replayed", key="sent"),
                client.enqueue("ended", queue="replayed", key="sent"),
                client.enqueue("ended", {"who": "x" * 2_000_000}, queue="replayed", key="sent"),
                client.enqueue("ended", queue="replayed", key="sent", data_key="added"),
                client.erase("replayed"),
                asyncio.to_thread(ctx.sync_client.cancel, ctx.job_id),
                asyncio.to_thread(app.sync_client().cancel, ctx.job_id),
            ):
                try:
                    await call
                except Exception:
                    note("refused")
        await ctx.client.cancel(ctx.job_id)
    await ctx.sleep("rest", HOUR)


@job
async def spins(ctx: StrictContext, who: str) -> None:
    if STUCK:
        note(os.getpid())
        re.fullmatch("(a+)+b", "a" * 100)
    await ctx.sleep("rest", HOUR)


@job
def exits(ctx: StrictContext, who: str) -> None:
    if STUCK:
        os._exit(0)
    ctx.sleep_blocking("rest", HOUR)


@job
async def fans_out(ctx: StrictContext, who: str) -> None:
    calls = [ctx.call(f"part-{n}", ended.job(who), queue="replayed-children") for n in range(5)]
    await ctx.gather(*calls, limit=2)


@job
async def retries(ctx: StrictContext, who: str) -> None:
    await ctx.gather(ctx.step("flaky", try_later), ctx.sleep("rest", HOUR))


@job
async def pages(ctx: StrictContext, who: str) -> None:
    ctx.save_cursor(page := (ctx.cursor or 0) + 1)
    await ctx.sleep(f"rest-{page}", HOUR)


@job
async def payout(ctx: StrictContext, who: str) -> None:
    await ctx.step("accounts", do)
    await ctx.gather(*(ctx.step(f"pay-{n}", refuse if n == 2 else do) for n in range(30)))
"""
WAITING = (
    *("caller", "removed", "plain", "racing", "only_waits", "returns_early", "raises", "retyped"),
    *("fans_out", "retries", "shortened", "withdrawn", "skips_wait"),
    *("audited", "stateful", "requeued", "sends", "spins", "exits", "pages"),
)


@pytest.fixture(scope="module")
def shop(running, tmp_path_factory) -> Iterator[Installation]:
    """The first release has run each job until it waits, and its worker has stopped."""
    folder = tmp_path_factory.mktemp("replayed")
    (folder / "replayed.py").write_text(SOURCE)
    shop = Installation(folder, running.variables).having(large_values=f"file://{folder}/values")
    assert shop.run("init").exit_code == 0

    async def until(client, name, condition):
        async def holds():
            job = await client.get(f"{QUEUE}/{name}")
            return job is not None and condition(job)

        await waiting.until(holds, SECONDS)

    async def fill(app):
        stop, settings = StopRequest(), WorkerSettings(queues=(QUEUE,), grace_seconds=0)
        async with (
            asyncio.timeout(SECONDS),
            app.client() as client,
            open_worker(app, settings, stop, metrics_enabled=False, give_up=print) as work,
        ):
            working = asyncio.create_task(work(stop))
            for name in ("ended", "running", "payout", *WAITING):
                await client.enqueue(name, {"who": PRIVATE}, queue=QUEUE, key=name, data_key="replayed")
            await client.enqueue("payout", {"who": PRIVATE}, queue=QUEUE, key="unlisted")
            for name in ("payout", "unlisted", "requeued"):
                await until(client, name, lambda job: job.state == "DeadLettered")
            await client.requeue(f"{QUEUE}/requeued", retry_failed=True)
            for name in WAITING:
                await until(client, name, lambda job: job.wait)
            while not await client.steps(f"{QUEUE}/running"):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            stop.set()
            await working
            await client.signal_job(f"{QUEUE}/withdrawn", "withdrawal")

    with pytest.MonkeyPatch.context() as patch:
        for name, value in {**shop.variables, "RELEASE": "first"}.items():
            patch.setenv(name, value)
        asyncio.run(fill(runpy.run_path(str(folder / "replayed.py"))["app"]))
    yield shop
    for queue in (QUEUE, "replayed-children"):
        assert running.run("cancel", "--queue", queue).exit_code == 0


@pytest.fixture
def check(shop, monkeypatch, capfd):
    monkeypatch.syspath_prepend(shop.folder)
    effects = shop.folder / "effects"

    def run(release, *options, as_json=True):
        monkeypatch.setenv("RELEASE", release)
        effects.write_text("")
        options += ("--other-queue", "*")  # other tests share the installation
        try:
            done = shop.run("check", "replayed:app", "--days", "0", *options, *["--json"] * as_json)
        finally:
            sys.modules.pop("replayed", None)
        assert PRIVATE not in done.output + "".join(capfd.readouterr())
        assert "step" not in effects.read_text()
        if not as_json:
            return done
        result = SimpleNamespace(**orjson.loads(done.stdout), effects=effects.read_text().split())
        assert done.exit_code == (1 if result.findings else 0)
        result.found = {each["wire_name"]: each for each in result.findings + result.warnings}
        result.outcomes = {name: each["outcome"] for name, each in result.found.items()}
        result.notes = "\n".join(result.not_checked)
        return result

    return run


def test_the_running_release_replays_all_its_jobs(check) -> None:
    result = check("same", "--replay", "--lifespan")
    assert (result.outcomes, result.replayed, result.is_complete) == ({}, len(WAITING) - 1, False)
    assert result.effects == ["enter", "leave"]
    assert "what their requeue has dropped, which the tables lack: requeued (1)" in result.notes
    assert "uses the cursor outside of a step: pages (1)" in result.notes
    assert "only a running handler knows: requeued (1)." in result.notes


def test_changes_under_the_same_version_stop_jobs_although_their_source_looks_safe(check) -> None:
    assert check("changed").replayed == 0
    assert "caller" not in check("changed").found
    result = check("changed", "--replay", "--lifespan")
    stopped = dict.fromkeys(
        ("caller", "removed", "plain", "racing", "withdrawn", "returns_early"), "dead-lettered"
    )
    assert result.outcomes == stopped | {
        "raises": "failed",
        "retyped": "quarantined",
        "only_waits": "new-step",
        "skips_wait": "unmet",
    }
    assert "`pack-{…}` has begun before, and now has other arguments" in result.found["caller"]["cause"]
    assert result.found["caller"]["example"] == "replayed/caller"
    assert "raises KeyError before it has reached `rest`" in result.found["raises"]["cause"]


def test_a_higher_version_must_reach_the_recorded_steps_too(check) -> None:
    result = check("changed version", "--replay")
    stopped = dict.fromkeys(("plain", "racing", "removed", "withdrawn", "returns_early"), "dead-lettered")
    assert result.outcomes == stopped | {
        "only_waits": "new-step",
        "skips_wait": "unmet",
        "retyped": "quarantined",
    }
    assert "`first` without having met the step `mail-{…}`" in result.found["plain"]["cause"]
    assert "`check-address` without having met the step `charge`" in result.found["racing"]["cause"]
    assert "`removed_steps`" in result.found["removed"]["cause"]
    assert "`ctx.first_version`" in result.found["racing"]["cause"]
    assert "raises without --lifespan: raises (1), stateful (1)" in result.notes
    assert result.effects == []


def test_the_remedies_work(check) -> None:
    result = check("changed version guarded", "--replay")
    assert result.outcomes == {
        "returns_early": "dead-lettered",
        "retyped": "quarantined",
        "skips_wait": "unmet",
    }
    assert "`ctx.first_version`, which the tables lack: only_waits (1)" in result.notes


def test_a_new_step_in_the_past_and_a_step_on_a_job_context_are_findings(check) -> None:
    result = check("added timer version stepless", "--replay")
    stopped = dict.fromkeys(("plain", "racing", "removed", "stepless"), "dead-lettered")
    assert result.outcomes == stopped | {"only_waits": "new-step"}
    assert "begins `first` without having met the step `mail-{…}`" in result.found["plain"]["cause"]
    assert "`StrictContext`" in result.found["stepless"]["cause"]
    assert "Dead letters, which a requeue would give to this code: payout (2)." in result.notes


def test_removed_steps_count_without_a_replay(check) -> None:
    assert check("static").outcomes["shortened"] == "dead-lettered"
    assert "shortened" not in check("static guarded").outcomes


def test_warnings_alone_exit_with_0(check) -> None:
    done = check("pause version", "--replay", as_json=False)
    assert done.exit_code == 0
    assert "Warning: only_waits in replayed: 1 waiting job would run a new step" in done.stdout
    assert "may be dead-lettered later" in done.stdout
    assert "Example: replayed/only_waits" in done.stdout


def test_handlers_that_spin_exit_or_send_are_not_checked_and_the_others_are(check, shop) -> None:
    before = sorted(shop.folder.glob("values/**/*"))
    result = check("stuck", "--replay", "--replay-timeout", "2s")
    assert (result.outcomes, result.is_complete, result.replayed) == ({}, False, len(WAITING) - 5)
    slow = next(note for note in result.not_checked if "more than 2 s" in note)
    assert "spins (1)" in slow
    assert "exits (1)" in slow
    assert "outside of a step: sends (1)" in result.notes
    assert result.effects.count("refused") == 7
    assert not any(is_alive(int(each)) for each in result.effects if each.isdigit())
    assert shop.run("job", f"{QUEUE}/sent").exit_code == 1
    assert shop.job(f"{QUEUE}/sends")["state"] == "Scheduled"
    assert sorted(shop.folder.glob("values/**/*")) == before


def test_a_saved_file_cannot_be_replayed(shop) -> None:
    done = shop.run("check", "replayed:app", "--replay", "--against", "shapes.json")
    assert done.exit_code == 2
    assert "without --against" in done.stderr


def test_a_requeue_from_a_step_lists_what_it_drops(shop) -> None:
    job_id = f"{QUEUE}/payout"
    done = shop.run("requeue", job_id, "--from-step", "accounts", "--json")
    assert orjson.loads(done.stdout) == {"result": "Requeued", "job_id": job_id}
    assert "drops the records of 'accounts', 'pay-0', 'pay-1', 'pay-2', 'pay-3'," in done.stderr
    assert "'pay-18' and 11 more," in done.stderr
    refused = shop.run("requeue", job_id, "--from-step", "accounts")
    assert (refused.exit_code, "drops" in refused.stderr) == (1, False)


def test_a_requeue_from_a_step_needs_no_tables(shop) -> None:
    job_id = f"{QUEUE}/unlisted"
    done = shop.having(postgres=f"postgresql:///none?host={shop.folder}").run(
        "requeue", job_id, "--from-step", "accounts"
    )
    assert (done.exit_code, done.stdout) == (0, "Requeued\n")
    assert "cannot be listed" in done.stderr
