"""`tidelog check`: a release enqueues jobs, and the next one is checked against them."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from enum import StrEnum
from types import ModuleType, SimpleNamespace
from typing import Annotated, Literal
from uuid import UUID, uuid4

import httpx
import orjson
import pytest
from mcp import Client
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, model_validator
from tests.cli.running import SECONDS
from tests.monitor.test_assistants import call

from tidelog import App, GiveUp, JobContext, NewJob, Schedule, Step, StepFailed, StrictContext, returning
from tidelog.admin.check import deploy, sample
from tidelog.encryption import Encryption, Keys
from tidelog.monitor import connections
from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import Access
from tidelog.monitor.tools import mcp_server
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.connections import open_client
from tidelog.runtime.stopping import StopRequest
from tidelog.runtime.worker_role import open_worker
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock

PRIVATE = "ann_secret"
KEYS = Keys({"k": os.urandom(32)}, current="k")
LATER = 3_600


class Color(StrEnum):
    RED = "red"


class Customer(BaseModel):
    id: UUID
    since: date
    color: Color
    number: int = Field(alias="customerNumber")
    scores: dict[str, int]


class Renamed(BaseModel):
    client_number: int


class Closed(BaseModel):
    model_config = ConfigDict(extra="forbid")


class Repaired(BaseModel):
    added: int

    @model_validator(mode="before")
    @classmethod
    def add(cls, fields):
        return {"added": 1} if fields["color"] == "red" else fields


class Scores(BaseModel):
    scores: dict[str, list[int]]


def quote(value):
    raise ValueError(f"{value} is wrong")


def crash(value):
    raise KeyError(value)


async def charge() -> int:
    return 7


async def redeem() -> int:
    raise GiveUp


async def receipt() -> Renamed:
    raise AssertionError("no step runs")


def unknown() -> Missing:  # noqa: F821
    raise AssertionError("no step runs")


def release(settings, *, customer=Customer, is_changed=False, keys=KEYS) -> App:
    app = App(settings, encryption=keys and Encryption(keys))
    pay = receipt if is_changed else charge

    async def invoice(to):
        raise AssertionError(to)

    async def invoice_with_vat(to, vat_id: str):
        raise AssertionError(to, vat_id)

    invoice.__annotations__["to"] = invoice_with_vat.__annotations__["to"] = customer
    app.job("send-invoice", queue="checked")(invoice_with_vat if is_changed else invoice)

    @app.job("pay", queue="checked-steps")
    async def order(ctx: StrictContext, name: str) -> None:
        local = charge
        await ctx.step("hidden", local)
        with suppress(StepFailed):  # the name of its failure record fits this pattern, too
            await ctx.step(f"{name}-voucher", redeem)
        await ctx.step(f"charge-{name}", pay)
        await ctx.sleep("rest", LATER)

    if not is_changed:

        @app.job("monthly", queue="checked")
        async def monthly() -> None: ...

    return app


@pytest.fixture(scope="module")
def settings(running) -> Iterator[Settings]:
    """The old release has left waiting jobs, steps, a schedule, and a rare job among others in the log."""
    variables = running.variables
    settings = Settings(log=variables["TIDELOG_LOG"], postgres=variables["TIDELOG_POSTGRES"], partitions=3)
    app = release(settings)
    to = {"id": str(uuid4()), "since": "2020-01-31", "color": "red", "customerNumber": 987654321}
    payload = {"to": to | {"scores": {PRIVATE: 987654321}}}

    async def fill():
        async with open_client(settings, reads=True) as plain, app.client() as encrypting:
            jobs = [NewJob("send-invoice", payload, queue="checked", delay=LATER) for _ in range(210)]
            await plain.enqueue_many(jobs)
            await plain.cancel(await plain.enqueue("monthly", queue="checked", delay=LATER))
            await plain.put_schedule(Schedule("checked/yearly", "@yearly", "send-invoice", payload))
            await plain.enqueue("theirs", queue="unchecked", delay=LATER)
            for data_key in (None, "kept", "erased"):
                await encrypting.enqueue(
                    "send-invoice", payload, queue="checked", data_key=data_key, delay=LATER
                )
            await encrypting.erase("erased")
            job_id = await encrypting.enqueue("pay", {"name": PRIVATE}, queue="checked-steps")
        stop, steps_only = StopRequest(), WorkerSettings(queues=("checked-steps",))
        async with open_worker(app, steps_only, stop, metrics_enabled=False, give_up=print) as work:
            working = asyncio.create_task(work(stop))
            async with app.client() as client, asyncio.timeout(SECONDS):
                while (job := await client.get(job_id)) is None or job.wait is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            stop.set()
            await working

    asyncio.run(fill())
    yield settings
    assert running.run("unschedule", "checked/yearly").exit_code == 0
    for queue in ("checked", "checked-steps", "unchecked"):
        assert running.run("cancel", "--queue", queue).exit_code == 0


@pytest.fixture
def check(running, monkeypatch):
    def run(app, *options, other_queues="*"):
        module = ModuleType("checked_release")
        module.app = app
        monkeypatch.setitem(sys.modules, module.__name__, module)
        others = ("--other-queue", other_queues)  # other tests share the installation
        done = running.run("check", "checked_release:app", *map(str, options), *others, "--json")
        assert PRIVATE not in done.output
        assert "987654321" not in done.output
        result = SimpleNamespace(**orjson.loads(done.stdout))
        assert done.exit_code == (1 if result.findings or result.unowned else 0)
        result.causes = [(each["wire_name"], each["cause"]) for each in result.findings]
        result.notes = "\n".join(result.not_checked)
        return result

    return run


@pytest.fixture
def shapes(check, settings, tmp_path):
    path = tmp_path / "shapes.json"
    check(release(settings), "--save", path)
    return path


def test_the_running_release_is_safe_and_says_what_was_not_checked(check, settings, shapes) -> None:
    result = check(release(settings))
    assert result.summary == "No findings in 213 waiting jobs, 2 steps, 1 schedule and 1 job from the log."
    assert "only a running handler knows: pay (1)" in result.notes
    assert "was erased, which no release can run: send-invoice (1)" in result.notes
    assert "queues that the application does not declare" in result.notes
    assert [name for name, _ in check(release(settings), "--queue", "unchecked").causes] == ["theirs"]
    for value in (PRIVATE, "987654321", "2020-01-31", '"red"'):
        assert value not in shapes.read_text()


def test_waiting_jobs_without_a_known_owner_are_not_safe(check, settings, tmp_path) -> None:
    """The application may have lost the last handler of their queue."""
    path = tmp_path / "shapes.json"
    for source in (("--save", path), ("--against", path)):
        result = check(release(settings), *source, other_queues="mail")
        assert (result.is_safe, result.findings, result.unowned["unchecked"]) == (False, [], 1)
        assert "has no handler: " in result.summary
    assert "unchecked" not in check(release(settings), "--against", path, other_queues="unch*").unowned


def test_a_changed_release_has_the_same_findings_with_and_without_a_connection(
    running, check, settings, shapes
) -> None:
    result = check(release(settings, is_changed=True))
    assert [each["message"] for each in result.findings] == [
        (
            "send-invoice in checked: 212 waiting jobs and scheduled jobs (checked/yearly) would be "
            "quarantined: `vat_id` is missing."
        ),
        (
            "pay in checked-steps: 1 waiting job would be quarantined: in the step `charge-{…}`, the value "
            "does not fit its type (model_type)."
        ),
        (
            f"monthly in checked: new jobs like the one of {result.findings[2]['last_enqueued'][:10]} "
            "would be quarantined: the application has no handler for this job type."
        ),
    ]
    offline = release(Settings(log="embedded:/nowhere", postgres="embedded:/nowhere"), is_changed=True)
    assert check(offline, "--against", shapes).findings == result.findings
    assert check(offline, "--against", shapes, "--ignore", "monthly").findings == result.findings[:2]
    printed = running.run("check", "checked_release:app", "--against", str(shapes)).stdout
    assert printed.startswith(result.findings[0]["message"])

    offline.schedule("checked/yearly", "@yearly", "pay", {"name": "x", "old": 1})
    replaced = check(offline, "--against", shapes).findings
    assert [(each["cause"], each["schedules"]) for each in replaced if each["schedules"]] == [
        ("`old` is not expected", ["checked/yearly"])
    ]


def test_shapes_give_no_false_alarms_and_causes_quote_no_values_or_keys(check, settings, shapes) -> None:
    def repair(fields):
        return [1] if fields["color"] == "red" else fields

    for hint, cause, is_in_shape in [
        (Customer, None, False),
        (list[int] | Customer, None, False),
        (Repaired, None, False),
        (Annotated[list[int], BeforeValidator(repair)], None, False),
        (Renamed, "`to.client_number` is missing", True),
        (Scores, "`to.scores.*` does not fit its type (list_type)", True),
        (Closed, "`to.*` is not expected", True),
        (dict[str, Literal["blue"]], "`to.*` does not fit its type (literal_error)", False),
        (Annotated[Customer, AfterValidator(quote)], "`to` does not fit its type (value_error)", False),
        (Annotated[Customer, AfterValidator(crash)], "a validator raises KeyError", False),
    ]:
        app = release(settings, customer=hint)
        expected = [("send-invoice", cause)] if cause else []
        assert check(app, "--days", 0).causes == expected
        offline = check(app, "--against", shapes)
        assert offline.causes == (expected if is_in_shape else [])
        assert is_in_shape or "which the file lacks: send-invoice" in offline.notes


def test_a_release_that_lacks_the_keys_is_not_safe(check, settings, shapes) -> None:
    other = release(settings, keys=Keys({"new": os.urandom(32)}, current="new"))
    assert {cause for _, cause in check(other).causes} == {"the keys of the application cannot decrypt them"}
    for options in ((), ("--against", shapes)):
        causes = {cause for _, cause in check(release(settings, keys=None), *options).causes}
        assert causes == {"they are encrypted, and the application has no encryption"}


@pytest.mark.parametrize(("age", "is_found"), [(0, True), (31, True), (36, False)])
def test_a_rare_job_is_found_in_a_busy_log(check, settings, monkeypatch, age, is_found) -> None:
    monkeypatch.setattr(sample, "_RECORDS_OF_A_DAY", 5)
    monkeypatch.setattr(deploy, "wall_clock", lambda: wall_clock() + age * sample.DAY)
    app = release(settings, is_changed=True)

    @app.job("monthly", queue="checked")
    async def monthly(month: int) -> None: ...

    result = check(app)
    assert (("monthly", "`month` is missing") in result.causes) == is_found
    assert ("without a job in the log of 35 days: monthly" in result.notes) != is_found
    monkeypatch.setattr(sample, "_MAX_RECORDS", 1)
    assert check(app).is_complete != is_found


def test_wrong_files_are_named(running, check, settings, tmp_path) -> None:
    check(release(settings), "--days", 0)
    (tmp_path / "other.json").write_text("[]")
    for options, message in [
        (("--against", f"{tmp_path}/none"), "cannot be read"),
        (("--against", f"{tmp_path}/other.json"), "is not a file of"),
        (("--save", str(tmp_path)), "cannot be written"),
        (("--save", "a", "--against", "b"), "excludes"),
    ]:
        done = running.run("check", "checked_release:app", *options)
        assert (done.exit_code, message in done.stderr) == (2, True)


async def test_the_monitor_checks_its_application_within_a_time(settings, tmp_path, monkeypatch) -> None:
    async def get(application, **changes):
        own = settings.model_copy(update={"monitor_access": f"{tmp_path}/monitor.toml", **changes})
        monitor = monitor_app(own, authorize=lambda _: Access.of("ann", "view"), application=application)
        transport = httpx.ASGITransport(monitor)
        async with (
            monitor.router.lifespan_context(monitor),
            httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client,
        ):
            api = await client.get("/api/v1/check")
            async with Client(mcp_server(monitor, Access.of("ann", "view"))) as assistant:
                assert api.text in await call(assistant, "check")
            return api, await client.get("/check")

    api, page = await get(release(settings, is_changed=True))
    assert api.json()["findings"][0]["waiting"] == 212
    assert "<code>vat_id</code> is missing" in page.text
    plain = App(settings)
    plain.job("plain", queue="checked-keys")(lambda: None)
    async with plain.client() as client:
        job_id = await client.enqueue("plain", {"ann_smith": 1}, queue="checked-keys", delay=LATER)
        await client.get(job_id)
        for is_sensitive in (True, False):
            api, _ = await get(plain, monitor_sensitive=is_sensitive)
            assert (api.json()["is_safe"], "ann_smith" in api.text) == (False, is_sensitive)
        await client.cancel(job_id)
    api, page = await get(None)
    assert api.status_code == 409
    assert "--app" in api.json()["detail"]
    assert "--app" in page.text
    monkeypatch.setattr(connections, "_CHECK_SECONDS", 0)
    api, _ = await get(release(settings))
    assert not api.json()["is_complete"]


def test_signals_and_steps_in_branches_are_found_in_the_source(check, tmp_path) -> None:
    app = App()

    @app.job("approve")
    def approve(job: StrictContext, is_new: bool = False) -> None:
        job.step_blocking("either", receipt) if is_new else job.step_blocking("either", charge)
        job.wait_for_blocking("answer", list[Renamed] | None, timeout=1)
        job.sleep_blocking("rest", 1)

    steps = [
        ("either", "Step", "integer"),
        ("answer", "Timeout", None),
        ("answer", "Signal", None),
        ("answer", "Signal", [{}]),
        ("rest", "Step", "string"),
    ]
    job = {"source": "waiting", "queue": "default", "wire_name": "approve", "payload": None}
    jobs = [job | {"steps": [dict(zip(("name", "kind", "value"), step, strict=True))]} for step in steps]
    shapes = {"tidelog_shapes": 1, "saved_at": "", "is_complete": True, "not_checked": [], "jobs": jobs}
    (tmp_path / "shapes.json").write_bytes(orjson.dumps(shapes))
    findings = check(app, "--against", tmp_path / "shapes.json").findings
    assert [(each["waiting"], each["outcome"], each["cause"]) for each in findings] == [
        (1, "quarantined", "in the step `answer`, `*.client_number` is missing"),
        (1, "dead-lettered", "in the step `rest`, a step is recorded, not a sleep"),
    ]


def test_the_stored_default_of_a_field_is_checked_like_its_value(check, tmp_path) -> None:
    class Order(BaseModel):
        model_config = ConfigDict(extra="forbid")
        limit: int = 10

    app = App()

    @app.job("charge")
    def charge(order: Order) -> None: ...

    job = {"source": "waiting", "queue": "default", "wire_name": "charge"}
    members = [{"limit": None}, {"limit": "integer"}, {"removed": None}]
    jobs = [job | {"payload": {"order": {"$unset_fields": each}}} for each in members]
    shapes = {"tidelog_shapes": 1, "saved_at": "", "is_complete": True, "not_checked": [], "jobs": jobs}
    (tmp_path / "shapes.json").write_bytes(orjson.dumps(shapes))
    [finding] = check(app, "--against", tmp_path / "shapes.json").findings
    assert (finding["waiting"], finding["cause"].split()[0]) == (1, "`order.limit`")


def test_a_step_whose_type_a_worker_cannot_read_is_a_finding(check, tmp_path) -> None:
    app = App()

    @app.job("fulfil")
    async def fulfil(ctx: StrictContext) -> None:
        await ctx.step("price", unknown)

    @app.job("typed")
    async def typed(ctx: StrictContext) -> None:
        await ctx.step("price", returning(int, lambda: 7))

    job = {"source": "waiting", "queue": "default", "payload": None}
    price = [{"name": "price", "kind": "Step", "value": "string"}]
    jobs = [job | {"wire_name": "fulfil", "steps": steps} for steps in ([], price)]
    jobs.append(job | {"wire_name": "typed", "steps": [price[0] | {"value": {}}]})
    shapes = {"tidelog_shapes": 1, "saved_at": "", "is_complete": True, "not_checked": [], "jobs": jobs}
    (tmp_path / "shapes.json").write_bytes(orjson.dumps(shapes))
    findings = check(app, "--against", tmp_path / "shapes.json").findings
    unreadable = "the type of the step `price` is not imported at run time, or cannot be stored"
    assert [(each["outcome"], each["cause"]) for each in findings] == [
        ("dead-lettered", unreadable),
        ("quarantined", unreadable),
        ("quarantined", "in the step `price`, the value does not fit its type (int_type)"),
    ]


def test_a_strict_handler_whose_steps_have_changed_needs_a_higher_version(check, running, settings) -> None:
    async def first(ctx: StrictContext):
        await ctx.step(Step("charge"), str, ctx.job_id)
        await ctx.sleep("nap", LATER)

    async def appended(ctx: StrictContext):
        await ctx.step("charge", str)
        await ctx.sleep("nap", LATER)
        await ctx.step("mail", str)

    async def inserted(ctx: StrictContext):
        await ctx.step("reserve", str)
        await ctx.step("charge", str)

    async def removed(ctx: StrictContext):
        await ctx.sleep("nap", LATER)

    async def delegating(ctx: StrictContext):
        await removed(ctx)

    def release_of(handler, version=2):
        app = App(settings)
        app.job("strict", queue="checked-strict", version=version)(handler)
        return app

    async def leave_waiting():
        app, stop = release_of(first), StopRequest()
        async with open_worker(app, WorkerSettings(), stop, metrics_enabled=False, give_up=print) as work:
            working = asyncio.create_task(work(stop))
            async with app.client() as client, asyncio.timeout(SECONDS):
                job_id = await client.enqueue("strict", queue="checked-strict")
                while (await client.get(job_id)).wait is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            stop.set()
            await working

    def causes(*release):
        return " ".join(cause for _, cause in check(release_of(*release)).causes)

    asyncio.run(leave_waiting())
    assert [causes(first), causes(appended), causes(inserted, 3), causes(removed, 3)] == [""] * 4
    assert "the new step `reserve` comes before a recorded one. Raise the `version`" in causes(inserted)
    assert "no longer has a recorded step" in causes(removed)
    assert "of version 2 has recorded steps, and this one has 1." in causes(first, 1)
    assert "still meets its recorded steps: strict (1)" in check(release_of(delegating)).notes
    assert running.run("cancel", "--queue", "checked-strict").exit_code == 0


def test_a_handler_that_waits_with_a_job_context_stops_its_jobs(running, check, settings, tmp_path) -> None:
    old, new = App(settings), App(settings)

    @old.job("nap", queue="checked-naps")
    async def nap(ctx: StrictContext):
        await ctx.sleep("nap", LATER)

    @new.job("nap", queue="checked-naps")
    async def stepless_nap(ctx: JobContext):
        await ctx.sleep("nap", LATER)

    async def leave_waiting():
        stop = StopRequest()
        async with open_worker(old, WorkerSettings(), stop, metrics_enabled=False, give_up=print) as work:
            working = asyncio.create_task(work(stop))
            async with old.client() as client, asyncio.timeout(SECONDS):
                await client.enqueue("nap", queue="checked-naps", delay=LATER)
                job_id = await client.enqueue("nap", queue="checked-naps")
                while (await client.get(job_id)).wait is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            stop.set()
            await working

    asyncio.run(leave_waiting())
    assert not check(old, "--save", tmp_path / "shapes.json").findings
    for result in check(new), check(new, "--against", tmp_path / "shapes.json"):
        outcomes = sorted((each["outcome"], each["waiting"]) for each in result.findings)
        assert outcomes == [("dead-lettered", 1), ("quarantined", 1)]
    assert running.run("cancel", "--queue", "checked-naps").exit_code == 0
