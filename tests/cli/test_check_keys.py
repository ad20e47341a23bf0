"""`tidelog check` names the job types whose keys new code would change while they are in use."""

# ruff: noqa: ARG001  the declarations need the arguments that their handlers ignore

import asyncio
import sys
from collections.abc import Iterator
from types import ModuleType

import orjson
import pytest

from tidelog import App, Debounce, GiveUp, Schedule
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.runtime.stopping import StopRequest
from tidelog.runtime.worker_role import open_worker
from tidelog.settings import Settings

LATER = 3_600
DEPLOYED = {
    "charge": {"key": "charge-{order}", "concurrency_key": "{tenant}"},
    "book": {"order_key": "{tenant}"},
    "meter": {"debounce": Debounce("{tenant}", quiet=LATER, at_most=LATER)},
    "idle": {"unique_key": "{order}", "order_key": "{tenant}"},
}
NEVER_ANNOUNCED = {
    "render": {"key": "{tenant}-{order}"},
    "export": {"order_key": "{tenant}", "unique_key": "{order}"},
}


def release(settings: Settings, types: dict, queue: str = "keyed") -> App:
    app = App(settings, name=queue)

    async def work(tenant: str, order: str) -> None:
        if order == "bad":
            raise GiveUp

    for name, options in types.items():
        app.job(name, queue=queue, **options)(work)

    @app.job("notify", queue=queue, concurrency_key="{tenant}" if queue == "keyed-old" else None)
    async def notify(order: str, tenant: str | None = None) -> None:
        """Without a tenant, it has the key of its sender."""

    return app


@pytest.fixture(scope="module")
def settings(running) -> Iterator[Settings]:
    variables = running.variables
    settings = Settings(log=variables["TIDELOG_LOG"], postgres=variables["TIDELOG_POSTGRES"], partitions=3)
    app = release(settings, DEPLOYED)

    async def fill() -> None:
        stop = StopRequest()
        async with (
            open_worker(app, WorkerSettings(), stop, metrics_enabled=False, give_up=print) as work,
            app.client() as client,
        ):
            working = asyncio.create_task(work(stop))
            for name, order in (("charge", "1"), ("idle", "1"), ("book", "bad")):
                await client.wait(await client.enqueue(name, {"tenant": "acme", "order": order}))
            await client.enqueue("charge", {"tenant": "acme", "order": "2"}, key="own", delay=LATER)
            await client.enqueue("meter", {"tenant": "acme", "order": "3"})
            await client.pause_key("keyed", "suspended")
            await client.put_schedule(Schedule("keyed-lost/yearly", "@yearly", "yearly-report"))
            for tenant, order in (("acme", "eu-sales"), ("acme-eu", "costs")):  # as 0.12.0 has sent them
                payload, old = {"tenant": tenant, "order": order}, {"queue": "keyed-old", "delay": LATER}
                await client.enqueue("render", payload, key=f"{tenant}-{order}", **old)
                keys = {"order_key": tenant, "unique_key": order}
                await client.get(await client.enqueue("export", payload, **keys, **old))
            await client.get(await client.enqueue("notify", {"order": "1"}, concurrency_key="acme", **old))
            stop.set()
            await working

    asyncio.run(fill())
    yield settings
    assert running.run("unschedule", "keyed-lost/yearly").exit_code == 0
    assert running.run("keys", "keyed", "--key", "suspended", "--resume").exit_code == 0
    for queue in ("keyed", "keyed-old"):
        assert running.run("cancel", "--queue", queue).exit_code == 0


@pytest.fixture
def check(running, monkeypatch):
    def run(app: App, *options: object, other_queues: str = "*") -> dict:
        module = ModuleType("keyed_release")
        module.app = app
        monkeypatch.setitem(sys.modules, module.__name__, module)
        done = running.run(
            "check", "keyed_release:app", *map(str, options), "--other-queue", other_queues, "--json"
        )
        assert "acme" not in done.output
        result = orjson.loads(done.stdout)
        assert done.exit_code == (0 if result["is_safe"] else 1)
        return result

    return run


def affected(result: dict) -> list[tuple]:
    """Of each finding: its type, option and waiting jobs, whether a past job counts, and its controls."""
    return sorted(
        (
            each["wire_name"],
            each["cause"].split("`")[1],
            each["waiting"],
            bool(each["last_enqueued"]),
            each["controls"],
        )
        for each in result["findings"]
    )


def test_a_changed_template_fails_only_if_its_keys_are_in_use(check, settings, tmp_path) -> None:
    path = tmp_path / "shapes.json"
    assert check(release(settings, DEPLOYED), "--save", path)["is_safe"]
    assert "acme" not in path.read_text()
    changed = {
        "charge": {"key": "charge-{tenant}-{order}", "concurrency_key": "shop-{tenant}"},
        "book": {"order_key": "account-{tenant}"},
        "meter": {"debounce": Debounce("{tenant}:{order}", quiet=1, at_most=1)},
        "idle": {"unique_key": "idle-{order}", "order_key": "idle-{tenant}"},
    }
    result = check(release(settings, changed))
    assert affected(result) == [
        ("book", "order_key", 1, False, 0),
        ("charge", "concurrency_key", 1, False, 1),
        ("charge", "key", 0, True, 0),
        ("meter", "debounce", 1, False, 0),
    ]
    assert result["findings"][1]["message"] == (
        "charge in keyed: 1 waiting job and the jobs of 1 key with controls would get other keys: the "
        "declared `concurrency_key` has changed, so its pause and its limits would no longer apply."
    )
    assert check(release(settings, changed), "--against", path)["findings"] == result["findings"]
    ignoring = check(release(settings, DEPLOYED | {"charge": changed["charge"]}), "--ignore", "charge")
    assert affected(ignoring) == [("charge", "concurrency_key", 1, False, 0)]


def test_the_keys_of_the_last_release_are_compared_without_its_declarations(check, settings) -> None:
    result = check(release(settings, NEVER_ANNOUNCED, "keyed-old"))
    assert affected(result) == [("render", "key", 1, False, 0)]
    assert "this release adds a digest" in result["findings"][0]["cause"]
    changed = {
        "render": {"data_key": "{tenant}-{order}"},
        "export": {"order_key": "of-{tenant}", "unique_key": "of-{order}"},
    }
    assert affected(check(release(settings, changed, "keyed-old"))) == [
        ("export", "order_key", 2, False, 0),
        ("export", "unique_key", 2, False, 0),
        ("render", "data_key", 1, False, 0),
    ]


def test_keys_that_their_senders_may_have_chosen_can_be_accepted_while_jobs_wait(check, settings) -> None:
    app = release(settings, NEVER_ANNOUNCED | {"export": {"order_key": "of-{tenant}"}}, "keyed-old")
    result = check(app, "--ignore", "export", "--ignore", "render")
    assert affected(result) == [("render", "key", 1, False, 0)]  # that key is known to change


def test_a_schedule_whose_queue_has_lost_its_last_handler_is_named(check, settings) -> None:
    result = check(release(settings, DEPLOYED), other_queues="*[!t]")
    assert (result["is_safe"], result["unowned"]["keyed-lost"]) == (False, 1)
    assert "yearly-report" in result["summary"]
