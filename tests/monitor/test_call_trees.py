"""Jobs that call jobs in a real installation, as the command line, the dashboard and the API show them."""

import re
import shlex
from collections.abc import Iterator

import pytest
from tests.cli.running import Installation
from tests.monitor.conftest import Site
from tests.providers.waiting import wait_until

APP = """\
import asyncio
import os

from tidelog import App, CallFailed, GiveUp, Retry, StrictContext

app = App()


@app.job("leaf", queue="vault", retry=Retry(max_attempts=1))
async def leaf(ctx: StrictContext, does: str) -> str:
    if does == "fail" and not os.path.exists(f"fixed-{ctx.job_id.partition('/')[2]}"):
        raise GiveUp("printer on fire")
    if does == "wait":
        await ctx.wait_for("go", timeout=3600)
    if does == "time out":
        await ctx.wait_for("go", timeout=3600 if os.path.exists("patient") else 0)
    while does == "linger" and not os.path.exists("stop"):
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            while not os.path.exists("stop"):
                await asyncio.sleep(0.05)
            raise
    return "gold"


@app.job("calls", queue="front")
async def calls(ctx: StrictContext, children: dict[str, dict], nap: bool = False) -> int:
    waits = [ctx.sleep("nap", 3600)] if nap else []
    for key, child in children.items():
        options = dict(child)
        job = calls.job(options.pop("children")) if "children" in child else leaf.job(options.pop("does"))
        waits.append(ctx.call(key, job, key=key, **options))
    return len(await ctx.gather(*waits))


@app.job("falls-back", queue="front")
async def falls_back(ctx: StrictContext) -> str:
    try:
        return await ctx.call("card", leaf.job("fail"), key="card")
    except CallFailed:
        return await ctx.call("voucher", leaf.job("fail"), key="voucher")


@app.job("gives-up", queue="front")
async def gives_up(ctx: StrictContext) -> None:
    try:
        await ctx.call("courier", leaf.job("fail"))
    except CallFailed as error:
        raise GiveUp("no courier") from error


@app.job("misspells", queue="front")
async def misspells(ctx: StrictContext) -> None:
    await ctx.call("typo", "laef", queue="vault", key="typo")


@app.job("typed", queue="front")
async def typed(ctx: StrictContext) -> None:
    await ctx.step(f"call{ctx.job_id[:0]}", str)
    await ctx.call("first", leaf.job("nothing"))
    await ctx.call("second", "leaf", {"does": "wait"}, queue="vault")
"""
pytestmark = pytest.mark.long

WAITS, FAILS = {"does": "wait"}, {"does": "fail"}


@pytest.fixture(scope="module")
def site(own_postgres) -> Iterator[Site]:
    with own_postgres() as folder:
        tidelog = Installation.at(folder).having(monitor_access=f"{folder}/m.toml")
        (folder / "trees.py").write_text(APP, encoding="utf-8")
        with tidelog.start("up", "trees:app", "--quarantine-after", "0") as process:
            yield Site(tidelog, process.expect("Dashboard: ").split()[1].partition("/sign-in")[0])


def reason(site: Site, job_id: str, code: str, text: str = "") -> dict:
    """Wait until `why` gives a reason with this code and text."""
    found = []

    def is_given() -> bool:
        result = site.installation.run("why", job_id, "--json")
        reasons = site.installation.json("why", job_id)["reasons"] if result.exit_code == 0 else []
        found.extend(each for each in reasons if each["code"] == code and text in each["sentence"])
        return bool(found)

    wait_until(is_given)
    return found[0]


def states_of_calls(site: Site, job_id: str) -> list[str]:
    return [each["state"] for each in reason(site, job_id, "awaiting_calls")["details"]["calls"]]


def follow(site: Site, advice: dict, *, without: str | None = None) -> list[str]:
    """Run all commands in a reason, and return those that change something.

    `without` is an alternative, which the reason must offer.
    """
    commands = re.findall(r"`tidelog ([^`]*)`", advice["sentence"])
    if without:
        commands.remove(without)
    for command in commands:
        assert site.installation.run(*shlex.split(command)).exit_code == 0
    return [command for command in commands if not command.startswith(("why", "job"))]


def places_of(job_id: str) -> list[str]:
    paths = [f"/api/v1/jobs/{job_id}{end}" for end in ("", "/steps", "/history", "/why", "/timeline")]
    return [*paths, f"/jobs/{job_id}", f"/jobs/{job_id}/why", "/jobs?queue=front", "/api/v1/jobs?queue=front"]


def naming_a_child(site: Site, job_id: str, scopes: str) -> list[str]:
    """The places where a user sees the id of a job in the queue `vault`."""
    with site.api(f"{job_id.partition('/')[2]}-{len(scopes)}", scopes) as api:
        return [path for path in places_of(job_id) if "vault/" in api.get(path).raise_for_status().text]


def succeeds(site: Site, job_id: str) -> None:
    wait_until(lambda: site.installation.job(job_id)["state"] == "Succeeded")


def test_why_and_the_page_lead_from_a_caller_to_its_children_and_back(site: Site) -> None:
    tidelog = site.installation
    children = {"done": {"does": "nothing"}} | {f"page-{n}": WAITS for n in range(20)}
    tidelog.enqueue("calls", "front/book", {"children": children, "nap": True})
    wait_until(lambda: states_of_calls(site, "front/book") == ["Scheduled"] * 16)
    waiting = reason(site, "front/book", "awaiting_calls", "20 calls: ")
    first = waiting["details"]["calls"][0]["name"]  # calls without an order key may begin in any order
    assert f"20 calls: '{first}' (vault/{first}, " in waiting["sentence"]
    assert waiting["sentence"].endswith(f"and 15 more. Next: `tidelog why vault/{first}`.")
    assert (waiting["details"]["left"], len(waiting["details"]["calls"])) == (20, 16)
    reason(site, "front/book", "sleeping")
    assert (
        reason(site, "vault/done", "called")["sentence"] == "It is the call 'done' of front/book (Scheduled)."
    )
    with site.browser() as browser:
        page = browser.get("/jobs/front/book").text
        assert (page.count('href="/jobs/vault/done"'), "gold" in page, "call#1" in page) == (2, True, False)
        assert 'href="/jobs/front/book"' in browser.get("/jobs/vault/done").text


@pytest.mark.parametrize("asked", ["front/top-{}", "front/middle-{}", "vault/low-{}"])
def test_the_advice_for_any_job_of_a_failed_tree_repairs_it(site: Site, asked: str) -> None:
    tag = asked[6]
    tree = {f"middle-{tag}": {"children": {f"low-{tag}": FAILS}}}
    site.installation.enqueue("calls", f"front/top-{tag}", {"children": tree})
    reason(
        site, f"front/top-{tag}", "ended", f"Failed calls: 'middle-{tag}' (front/middle-{tag}, DeadLettered)"
    )
    (site.installation.folder / f"fixed-low-{tag}").touch()
    assert follow(site, reason(site, asked.format(tag), "ended")) == [f"requeue front/top-{tag}"]
    succeeds(site, f"front/top-{tag}")


def test_the_advice_for_a_child_whose_signal_timed_out_repairs_its_caller(site: Site) -> None:
    site.installation.enqueue("calls", "front/asks", {"children": {"asked": {"does": "time out"}}})
    reason(site, "front/asks", "ended")
    (site.installation.folder / "patient").touch()
    advice = reason(site, "vault/asked", "ended", "catches the timeout: `tidelog requeue front/asks`.")
    repairs = follow(site, advice, without="requeue front/asks")
    assert repairs == ["requeue vault/asked --from-step go", "requeue front/asks"]
    assert site.installation.run("signal-job", "vault/asked", "go").exit_code == 0
    succeeds(site, "front/asks")


def test_a_quarantined_child_needs_a_worker_before_its_caller_is_requeued(site: Site) -> None:
    site.installation.enqueue("misspells", "front/typo", {})
    reason(site, "front/typo", "ended", "(vault/typo, Quarantined)")
    reason(
        site, "vault/typo", "ended", "Deploy a worker that can run it, then run `tidelog requeue front/typo`."
    )


def test_a_caller_whose_fallback_has_failed_is_repaired_without_the_call_that_it_has_caught(
    site: Site,
) -> None:
    site.installation.enqueue("falls-back", "front/pays", {})
    reason(site, "front/pays", "ended", "'voucher' (vault/voucher, DeadLettered)")
    assert reason(site, "vault/voucher", "called")["details"]["topmost"] == "front/pays"
    assert site.installation.run("purge", "vault/voucher").exit_code == 0
    (site.installation.folder / "fixed-voucher").touch()
    advice = reason(site, "front/pays", "ended", "(vault/voucher, not found)")
    assert "If all its earlier work was undone, start over" in advice["sentence"]
    assert follow(site, advice, without="rerun front/pays") == ["requeue front/pays"]
    succeeds(site, "front/pays")
    assert site.installation.events("vault/card").count("leased") == 1


def test_cancelled_children_are_explained(site: Site) -> None:
    tidelog = site.installation
    tidelog.enqueue("calls", "front/quits", {"children": {"idle": WAITS, "busy": {"does": "linger"}}})
    reason(site, "vault/idle", "awaiting_signal")
    reason(site, "vault/busy", "running")
    assert tidelog.run("cancel", "front/quits").exit_code == 0
    reason(site, "vault/busy", "cancel_requested", "requested because its caller no longer waits for it.")
    (tidelog.folder / "stop").touch()
    for child in ("vault/idle", "vault/busy"):
        ended = reason(site, child, "ended", "because its caller front/quits no longer waits for it.")
        assert follow(site, ended) == []
    with site.api("vault", "view:vault sensitive:vault") as api:
        for path in (
            "/api/v1/jobs/vault/idle",
            "/api/v1/jobs/vault/idle/history",
            "/jobs/vault/idle",
            "/jobs/vault/idle/why",
        ):
            assert "front/" not in api.get(path).raise_for_status().text

    tidelog.enqueue("calls", "front/stays", {"children": {"dropped": WAITS}})
    reason(site, "vault/dropped", "awaiting_signal")
    assert tidelog.run("cancel", "vault/dropped").exit_code == 0
    assert follow(site, reason(site, "vault/dropped", "ended", "front/stays")) == ["requeue front/stays"]
    [child] = reason(site, "front/stays", "awaiting_calls")["details"]["calls"]
    assert tidelog.run("signal-job", child["job_id"], "go").exit_code == 0
    succeeds(site, "front/stays")


@pytest.mark.parametrize("asked", ["front/a-{}", "front/to-b-{}"])
def test_a_cycle_through_order_keys_is_found_and_broken(site: Site, asked: str) -> None:
    tidelog, tag = site.installation, asked[6]
    one, two = f"1{tag}", f"2{tag}"
    through = {f"between-{tag}": {"children": {f"to-b-{tag}": {"children": {}, "order_key": two}}}}
    wide = {f"to-a-{tag}{n}": {"children": {}, "order_key": one} for n in range(3)}
    assert tidelog.run("pause", "front").exit_code == 0
    tidelog.enqueue("calls", f"front/a-{tag}", {"children": through}, "--order-key", one)
    tidelog.enqueue("calls", f"front/b-{tag}", {"children": wide}, "--order-key", two)
    assert tidelog.run("resume", "front").exit_code == 0
    [command] = follow(site, reason(site, asked.format(tag), "call_cycle"))
    succeeds(
        site, {f"cancel front/a-{tag}": f"front/b-{tag}", f"cancel front/b-{tag}": f"front/a-{tag}"}[command]
    )


def test_a_line_of_children_is_no_cycle(site: Site) -> None:
    site.installation.enqueue(
        "calls", "front/line", {"children": {key: {**WAITS, "order_key": "k"} for key in "xy"}}
    )
    reason(site, "vault/y", "awaiting_turn")
    reason(site, "front/line", "awaiting_calls", "2 calls")
    assert "waiting for several calls" in site.installation.run("why", "front/line").stdout
    assert all("cycle" not in site.installation.run("why", each).stdout for each in ("front/line", "vault/y"))


@pytest.mark.parametrize("scopes", ["view:front sensitive:front", "view:front", "view sensitive:front"])
def test_a_caller_shows_no_more_of_its_children_than_the_user_may_see(site: Site, scopes: str) -> None:
    tag = str(len(scopes))
    job = f"front/secret-{tag}"
    paths = places_of(job)
    children = {
        f"rich-{tag}": {"does": "nothing"},
        f"late-{tag}": {"does": "nothing", "delay": 3600},
        f"near-{tag}": {"children": {f"poor-{tag}": FAILS}, "delay": 3600},
    }
    site.installation.enqueue("calls", job, {"children": children})
    reason(site, job, "awaiting_calls", "2 calls")
    with site.api(f"some-{tag}", scopes) as api, site.api(f"all-{tag}", "all") as everything:
        before = api.get(f"/api/v1/jobs/{job}/why").text
        for child in (f"front/near-{tag}", f"vault/late-{tag}"):
            assert site.installation.run("reschedule", child).exit_code == 0
        reason(site, job, "ended")
        seen, whole = (
            "".join(each.get(path).raise_for_status().text for path in paths) for each in (api, everything)
        )
    assert all(text in whole for text in ("gold", "vault/", "printer on fire"))
    assert "gold" not in seen
    may_view = not scopes.startswith("view:")
    assert ("vault/" in before, "vault/" in seen, "printer on fire" in seen) == (may_view,) * 3


def test_a_call_without_a_result_names_no_child_that_the_user_may_not_see(site: Site) -> None:
    job = "front/loses"
    site.installation.enqueue("leaf", "vault/taken", {"does": "nothing"})
    site.installation.enqueue("calls", job, {"children": {"taken": {"does": "nothing"}}})
    reason(site, job, "ended", "gets no result from vault/taken")
    assert naming_a_child(site, job, "view:front") == []
    assert naming_a_child(site, job, "view:front sensitive:front") == []
    for user, scopes, child in ("ann", "view:front", "(hidden)."), ("bob", "view:front view:vault", "vault/"):
        with site.api(user, scopes) as api:
            assert f"'taken' gets no result from {child}" in api.get(f"/api/v1/jobs/{job}").text
    with site.api("eve", "view:front sensitive:front view:vault") as api:
        history = api.get(f"/api/v1/jobs/{job}/history").json()["transitions"]
        assert "vault/taken" in (history[-1]["failure_detail"] or "")
        assert "<summary>Traceback</summary>" in api.get(f"/jobs/{job}").text


def test_nor_does_the_traceback_of_an_error_that_a_failed_call_has_caused(site: Site) -> None:
    job = "front/gives-up"
    site.installation.enqueue("gives-up", job, {})
    reason(site, job, "ended", "no courier")
    assert naming_a_child(site, job, "view:front sensitive:front") == []
    with site.api("dee", "view:front sensitive:front") as api:
        assert "needs the scope sensitive for all queues" in api.get(f"/jobs/{job}").text
    with site.api("cy", "all") as api:
        history = api.get(f"/api/v1/jobs/{job}/history").json()["transitions"]
    assert "printer on fire" in history[-1]["failure_detail"]


def test_nothing_shows_the_due_time_of_a_caller_or_complains_about_its_steps(site: Site) -> None:
    tidelog, job = site.installation, "front/typed"
    tidelog.enqueue("typed", job, {})
    reason(site, job, "awaiting_calls", "'second'")
    commands = [f"{each} {job}" for each in ("job", "why", "history", "steps")]
    commands += [f"history {job} --from-log", "jobs", "queues", "doctor", "what-if --queue front --slots 1"]
    shown = {command: tidelog.run(*command.split()).stdout for command in commands}
    with site.browser() as browser:
        paths = [f"/jobs/{job}{end}" for end in ("", "/why", "/why-late")]
        paths += ["/", "/jobs", "/jobs?tab=later", "/upcoming", "/queues/front", "/metrics"]
        shown |= {path: browser.get(path).raise_for_status().text for path in paths}
    assert [
        name
        for name, text in shown.items()
        if not text or re.search(r"9999-|years|\d,?\d{3},?\d{3} d\b", text)
    ] == []
    assert "when a call ends" in shown["jobs"]

    def check(source: str) -> tuple[int, str]:
        (tidelog.folder / "release.py").write_text(source, encoding="utf-8")
        with tidelog.start("check", "release:app") as process:
            return process.end(), process.output()

    assert check(APP)[0] == 0
    code, output = check(APP.replace("does: str) -> str", "does: str) -> list[int]"))
    assert (code, "in the step `first`" in output) == (1, True)


def test_a_step_is_shown_with_its_unset_fields_among_the_others(site: Site) -> None:
    tidelog, job = site.installation, "unserved/signalled"
    tidelog.enqueue("calls", job, {"children": {}})
    tidelog.run("signal-job", job, "moved", "--payload", '{"$unset_fields":{"city":"Bonn"}}')
    assert '{"city":"Bonn"}' in (table := tidelog.run("steps", job).stdout)
    with site.browser() as browser:
        page = browser.get(f"/jobs/{job}").raise_for_status().text
    tidelog.run("cancel", job)
    assert ("Bonn" in page, "unset_fields" in table + page) == (True, False)


def test_a_rebuild_keeps_calls_and_the_audit_has_only_commands(site: Site) -> None:
    tidelog = site.installation
    tidelog.enqueue("calls", "front/kept", {"children": {"flaky": FAILS}})
    follow(site, reason(site, "front/kept", "ended"))
    wait_until(lambda: len(tidelog.json("steps", "front/kept")["steps"]) == 5)
    reason(site, "front/kept", "ended")
    before = tidelog.json("steps", "front/kept"), tidelog.job("vault/flaky")["caller"]
    with site.api("audit", "all") as api:
        entries = api.get("/api/v1/audit").json()["entries"]
    assert [each["action"] for each in entries if each["target"] in ("front/kept", "vault/flaky")] == [
        "requeue"
    ]
    assert tidelog.run("rebuild").exit_code == 0
    assert (tidelog.json("steps", "front/kept"), tidelog.job("vault/flaky")["caller"]) == before
