"""`tidelog why`, and `tidelog history` from Postgres and from the log."""

import re
from contextlib import closing

import orjson
from tests.cli.running import Installation
from tests.cli.test_schedules import NEW_YEAR, put
from tests.providers.waiting import wait_until

from tidelog import App, Settings
from tidelog.client.building.schedule import Schedule
from tidelog_events.commands import Claim, Report, ReturnedOutcome

LOG = "--from-log"
FAMILY = ("naps/slow", "greetings/quick", "greetings/child")


def test_a_running_job_that_was_cancelled(running: Installation) -> None:
    job_id, marker = "naps/cancelled", running.folder / "cancelled-nap"
    payload = {"marker": str(marker), "seconds": 3600}
    running.enqueue("nap", job_id, payload)
    wait_until(marker.exists)
    assert running.run("cancel", job_id, "--actor", "ann").stdout == "CancellationRequested\n"
    wait_until(lambda: running.events(job_id)[-1] == "cancelled")

    found = running.json("history", job_id)
    assert [step["type"] for step in found["transitions"]] == ["enqueued", "leased", "cancelled"]
    assert [request["actor"] for request in found["cancel_requests"]] == ["ann"]
    events = ["enqueued", "leased", "cancel_requested", "cancelled"]
    shown = running.run("history", job_id).stdout
    assert re.findall(r"Z +(\w+)", shown) == events
    assert re.search(r"cancel_requested .* ann", shown)
    logged = running.json("history", job_id, LOG)["transitions"]
    assert [event["type"] for event in logged] == events
    assert (logged[0]["payload"], logged[2]["actor"]) == (payload, "ann")


def test_the_log_has_all_events_of_all_jobs_with_an_id(installation: Installation) -> None:
    """Heartbeats, ended parents and the purge too; without Postgres."""
    hasty = installation.having(retention_succeeded="1s", remember="0.001s", archive="on")
    with hasty.start("up", "shop:app", "--lease-seconds", "6", "--no-monitor") as process:
        process.expect("Tidelog is up")
        for number in range(2):
            marker, release = (hasty.folder / f"{name}-{number}" for name in ("marker", "release"))
            hasty.enqueue("block", "naps/slow", {"marker": str(marker), "release": str(release)})
            wait_until(marker.exists)  # it blocks the worker, so no parent ends before the child exists
            hasty.enqueue("greet", "greetings/quick", {"name": "q"})
            parents = ("--parent", "naps/slow", "--parent", "greetings/quick")
            hasty.enqueue("greet", "greetings/child", {"name": "c"}, *parents)
            wait_until(lambda: "lease_renewed" in hasty.events("naps/slow", LOG))
            release.touch()
            wait_until(lambda: {hasty.events(job_id, LOG)[-1] for job_id in FAMILY} == {"purged"})
        check_archive(hasty)
    without = hasty.having(postgres="postgresql://nobody:1/x")
    events = ["enqueued", "parent_resolved", "released", "leased", "succeeded", "purged"]
    # On a busy machine, a heartbeat may renew even the lease of a short job.
    logged = [event for event in without.events("greetings/child", LOG) if event != "lease_renewed"]
    assert logged == [*events, *events]
    shown = without.run("history", "greetings/child", LOG)
    assert shown.stderr.count(" with this id:") == 2
    assert re.search(r"(naps/slow|greetings/quick) ended Succeeded", shown.stdout)


def check_archive(running: Installation) -> None:
    """Purged jobs can be listed, shown and explained."""
    child = "greetings/child"

    def parents() -> list[object]:
        page = running.json("jobs", "--archived", "--queue", "greetings")
        return [job["parents"] for job in page["jobs"] if job["job_id"] == child]

    wait_until(lambda: len(parents()) == 2)
    assert parents()[0] == ["naps/slow", "greetings/quick"]
    assert running.json("jobs", "--queue", "greetings") == {"jobs": [], "after": None}
    found = running.run("job", child, "--json")
    assert f"{child} was purged at 2" in found.stderr
    record = orjson.loads(found.stdout)
    assert (record["state"], record["output"]) == ("Succeeded", "hello c")
    assert "purged_at" in running.run("job", child).stdout
    assert "purged" in running.run("jobs", "--archived").stdout.splitlines()[0]
    why = running.run("why", child)
    assert why.exit_code == 0
    assert "- Succeeded at 2" in why.stdout
    assert "running 1 attempt" in why.stdout


def test_a_schedule_with_the_same_id_is_not_the_job(running: Installation) -> None:
    """Both have the same key in the log."""
    put(running, Schedule("greetings/namesake", NEW_YEAR, "greet", {"name": "Ann"}))
    missing = running.run("history", "greetings/namesake", LOG)
    assert (missing.exit_code, missing.stdout) == (1, "NotFound\n")
    assert "The log has no events" in missing.stderr
    running.enqueue("later", "greetings/namesake", None, "--delay", "3600")
    assert running.events("greetings/namesake", LOG) == ["enqueued"]


def test_why_prints_reasons_as_text_and_json(running: Installation) -> None:
    running.enqueue("greet", "unserved/k", None, "--delay", "3600")
    running.run("pause", "unserved", "--actor", "ann\x1b[2J")
    first, *reasons = running.run("why", "unserved/k").stdout.splitlines()
    assert first == "unserved/k is Scheduled."
    assert reasons[0].startswith(r"- Queue unserved was paused by ann\x1b[2J at 2")
    assert reasons[1].startswith("- The job is due at 2")
    assert reasons[2].startswith("- No worker serves queue unserved.")
    codes = [reason["code"] for reason in running.json("why", "unserved/k")["reasons"]]
    assert codes == ["queue_paused", "not_due", "no_worker"]

    running.enqueue("greet", "greetings/why-later", None, "--delay", "3600")
    assert [reason["code"] for reason in running.json("why", "greetings/why-later")["reasons"]] == ["not_due"]


def test_why_of_an_unknown_job(running: Installation) -> None:
    result = running.run("why", "default/never-there")
    assert (result.exit_code, result.stdout) == (1, "NotFound\n")
    assert "never enqueued" in result.stderr
    document = running.run("why", "default/never-there", "--json")
    assert document.exit_code == 1
    assert '"code":"unknown_job"' in document.stdout


def test_a_missing_job_is_explained(running: Installation) -> None:
    assert "It was never enqueued" in running.run("job", "default/never-there").stderr
    assert "until an engine decides it" in running.run("history", "default/never-there", LOG).stderr


def test_the_history_tells_a_release_before_the_start_from_a_run(running: Installation) -> None:
    settings = Settings(log=running.variables["TIDELOG_LOG"], postgres=running.variables["TIDELOG_POSTGRES"])
    with closing(App(settings).sync_client()) as client:
        job_id = client.enqueue("nobody", queue="held-ahead")
        for attempt in (1, 2):
            client.execute(Claim(worker_id="w", queue="held-ahead"))
            release = ReturnedOutcome(job_id=job_id, attempt=attempt, unstarted=attempt == 1)
            client.execute(Report(worker_id="w", outcomes=[release]))
    for options in ((), (LOG,)):
        shown = running.run("history", job_id, *options).stdout
        assert (shown.count("returned"), shown.count("released before its handler began")) == (2, 1)
