"""`enqueue`, `jobs`, `job`, `cancel`, `requeue` and `workers`."""

import asyncio
import getpass
import json

import orjson
from tests.cli.running import Installation
from tests.providers.waiting import wait_until

from tidelog import App, Workflow
from tidelog.settings import Settings

DELAYED = ("--delay", "3600")


def test_a_job_runs_and_is_shown(running: Installation) -> None:
    done = running.enqueue(
        "greet", "greetings/ann", {"name": "ann"}, "--tag", "urgent", "--tag", "customer=42"
    )
    assert done.stderr == ""
    found = running.ended("greetings/ann")
    assert (found["state"], found["output"]) == ("Succeeded", "hello ann")
    assert found["tags"] == ["urgent", {"customer": "42"}, {"greeted": "ann"}]
    shown = running.run("job", "greetings/ann").stdout
    assert shown.splitlines()[1].split() == ["job_id", "greetings/ann"]
    assert "Succeeded" in shown
    assert "urgent customer=42 greeted=ann" in shown
    assert "unique_key" not in shown  # it has none
    [worker] = [each for each in running.json("workers")["workers"] if "greetings" in each["queues"]]
    assert worker["succeeded"] >= 1
    assert worker["slots"] == 10
    assert worker["worker_id"] in running.run("workers").stdout


def test_the_options_of_enqueue(running: Installation) -> None:
    due = ("--due", "2999-01-01T02:00:00+02:00")
    running.enqueue("later", "options/all", None, "--max-attempts", "3", "--delays", "1,2.5", *due)
    found = running.job("options/all")
    assert found["due_time"] == "2999-01-01T00:00:00Z"
    assert found["retry"] == {"max_attempts": 3, "delays": [1, 2.5]}
    number = "123456789012345678901234567890"
    running.run("enqueue", "later", "--queue", "options", "--key", "big", "--payload", number, *DELAYED)
    assert f'"payload":{number},' in running.run("job", "options/big", "--json").stdout


def test_a_duplicate_key_in_a_queue_without_a_worker(running: Installation) -> None:
    arguments = ("enqueue", "later", "--key", "same", *DELAYED)
    first = running.run(*arguments)
    assert (first.exit_code, first.stdout) == (0, "default/same\n")
    assert "no worker serves the queue default" in first.stderr
    mistyped = running.run("enqueue", "greet", "--queue", "greeting", *DELAYED)
    assert "no worker serves the queue greeting" in mistyped.stderr
    assert running.json(*arguments) == {"result": "Duplicate", "job_id": "default/same"}
    repeated = running.run(*arguments)
    assert (repeated.exit_code, repeated.stdout) == (0, "default/same\n")
    assert "Duplicate: default/same exists already" in repeated.stderr


def test_a_child_waits_for_its_parent_and_reads_its_output(running: Installation) -> None:
    running.enqueue("greet", "greetings/bob", {"name": "bob"})
    options = ("--parent", "greetings/bob", "--mode", "OnAnyTerminal")
    running.enqueue("twice", "greetings/after-bob", {"parent": "greetings/bob"}, *options)
    found = running.ended("greetings/after-bob")
    assert (found["state"], found["output"]) == ("Succeeded", "hello bobhello bob")
    assert found["parents"] == [{"job_id": "greetings/bob", "state": "Succeeded"}]
    assert (found["children"], running.job("greetings/bob")["children"]) == (0, 1)
    assert "greetings/bob (Succeeded)" in running.run("job", "greetings/after-bob").stdout


def test_the_actor_is_the_cause_of_a_cancelled_job(running: Installation) -> None:
    for actor, arguments in {"ann": ["--actor", "ann"], getpass.getuser(): []}.items():
        running.enqueue("later", f"actors/{actor}", None, *DELAYED)
        done = running.run("cancel", f"actors/{actor}", *arguments)
        assert (done.exit_code, done.stdout) == (0, "CancelledImmediately\n")
        assert running.job(f"actors/{actor}")["terminal_cause"] == actor


def test_all_jobs_that_match_are_requeued_and_purged(running: Installation) -> None:
    jobs = [f"greetings/gone-{number}" for number in range(3)]
    for job_id in jobs:
        running.enqueue("no-handler", job_id, None, "--tag", "gone")
    wait_until(lambda: all(running.job(job_id)["state"] == "Quarantined" for job_id in jobs))
    filters = ("--tag", "gone", "--queue", "greetings")
    assert running.run("requeue", *filters, "--dry-run").stdout == "3 jobs would be requeued\n"
    assert running.json("requeue", *filters, "--state", "Quarantined")["done"] == 3
    wait_until(lambda: running.events(jobs[0]).count("quarantined") == 2)
    wait_until(lambda: len(running.json("jobs", *filters, "--state", "Quarantined")["jobs"]) == 3)
    assert running.run("cancel", *filters).stdout == "0 cancelled, 0 had changed, 0 refused\n"
    snapshot = running.run("purge", *filters, "--dry-run").stderr.split()[-2:]
    running.enqueue("no-handler", "greetings/gone-later", None, "--tag", "gone")
    running.ended("greetings/gone-later")
    purged = running.run("purge", *filters, *snapshot)
    assert purged.stdout == "3 purged, 0 had changed, 0 refused\n"
    assert purged.stderr.endswith("since the dry run: 1\n")
    assert running.run("purge", *filters).stdout == "1 purged, 0 had changed, 0 refused\n"
    assert running.json("jobs", *filters)["jobs"] == []


def test_jobs_are_rerun_by_their_id_and_by_filters(running: Installation) -> None:
    for key in "ab":
        running.enqueue("greet", f"greetings/twice-{key}", {"name": key}, "--tag", "rerun")
        running.ended(f"greetings/twice-{key}")
    planned = running.run("rerun", "greetings/twice-a", "--dry-run").stdout
    copy = running.json("rerun", "greetings/twice-a")
    assert (copy["result"], planned) == ("Ok", f"{copy['job_id']} would be enqueued\n")
    assert running.ended(copy["job_id"])["output"] == "hello a"
    counted, done = (running.run("rerun", "--tag", "rerun", *flags) for flags in (["--dry-run"], []))
    assert counted.stdout == "1 job would be rerun, 2 refused\n"
    assert done.stdout == "1 rerun, 0 had changed, 2 refused\n"
    for result in (counted, done):
        assert "greetings/twice-a: Duplicate" in result.stderr
        assert "raise --generation" in result.stderr
    assert running.json("rerun", "--tag", "rerun", "--generation", "2")["done"] == 2
    missing = running.run("rerun", "greetings/twice-c")
    assert (missing.exit_code, "does not exist" in missing.stderr) == (1, True)
    assert running.run("requeue", "--tag", "rerun", "--generation", "2").exit_code == 2


def test_an_action_needs_an_id_or_filters(running: Installation) -> None:
    for arguments in ([], ["a/b", "--queue", "a"], ["a/b", "--dry-run"], ["--limit", "5"]):
        result = running.run("requeue", *arguments)
        assert result.exit_code == 2
        assert "either a job id, or filters such as --queue mail" in result.stderr
    result = running.run("requeue", "--state", "Succeeded")
    assert (result.exit_code, result.stdout) == (1, "Invalid\n")


def test_rejected_commands_print_their_result(running: Installation) -> None:
    big = orjson.dumps("x" * 65_537).decode()
    for arguments, result in (
        (["cancel", "default/no-such-job"], "NotCancellable"),
        (["requeue", "default/no-such-job"], "NotRequeueable"),
        (["revive", "default/no-such-job"], "NotRevivable"),
        (["cancel", "no id"], "Invalid"),
        (["enqueue", "w", "--queue", "no queue"], "Invalid"),
        (["enqueue", "w", "--parent", "default/no-such-job"], "UnknownParent"),
        (["enqueue", "w", "--payload", big], "PayloadTooLarge"),
        (["job", "default/no-such-job"], "NotFound"),
        (["history", "default/no-such-job"], "NotFound"),
        (["jobs", "--queue", "no queue"], "Invalid"),
        (["limit", "greetings", "0"], "Invalid"),
    ):
        done = running.run(*arguments)
        assert (done.exit_code, done.stdout) == (1, f"{result}\n"), done.stderr
        assert "Traceback" not in done.stderr
    for_programs = running.run("cancel", "no id", "--json")
    document = orjson.loads(for_programs.stdout)
    assert (for_programs.exit_code, document["result"]) == (1, "Invalid")
    assert document["message"].strip()


def test_control_characters_are_escaped(running: Installation) -> None:
    """The escape, the markup and the line break of a failing handler, of a wire name and of a tag."""
    running.enqueue("greet", "greetings/hostile", {"name": "\x1b[31mred"})
    wait_until(lambda: "retry_scheduled" in running.events("greetings/hostile"))
    tags = ("--tag", "a\nb", "--tag", "[link=x]y")
    running.enqueue("\x1b]0;title\x07[red]w[/red]", "hostile/k", None, *DELAYED, *tags)
    shown = {
        arguments: running.run(*arguments).stdout
        for arguments in (
            ("jobs", "--queue", "hostile"),
            ("job", "greetings/hostile"),
            ("job", "hostile/k"),
            ("history", "greetings/hostile"),
        )
    }
    assert not [text for text in shown.values() if "\x1b" in text or "\x07" in text]
    assert '\n    raise ValueError(f"no [bold]' in shown["job", "greetings/hostile"], "the traceback"
    error = r"ValueError: no [bold]\x1b[31mred[/bold]\nsecond line"
    assert error in shown["history", "greetings/hostile"]
    assert running.job("greetings/hostile")["last_error"]["error"].endswith("\nsecond line")
    listing = shown["jobs", "--queue", "hostile"]
    assert r"\x1b]0;title\x07[red]w[/red]" in listing
    assert r"a\nb" in listing
    assert len(listing.splitlines()) == 2
    running.run("cancel", "greetings/hostile")  # before its last attempt, whose traceback is logged


def test_a_quarantined_job_is_requeued(running: Installation) -> None:
    running.enqueue("nobody", "greetings/again")
    cause = "no handler registered for wire name 'nobody'"
    assert running.ended("greetings/again")["terminal_cause"] == cause
    assert cause in running.run("jobs", "--state", "Quarantined").stdout
    done = running.run("requeue", "greetings/again", "--actor", "ann")
    assert (done.exit_code, done.stdout) == (0, "Requeued\n")
    running.ended("greetings/again")
    steps = ["leased", "quarantined"]
    assert running.events("greetings/again") == ["enqueued", *steps, "requeued", *steps]


def test_paging(running: Installation) -> None:
    for number in range(3):
        running.enqueue("paged", f"pages/{number}", {"n": number}, *DELAYED)
    arguments = ("jobs", "--wire-name", "paged", "--state", "Scheduled", "--limit", "2")
    first = running.json(*arguments)
    second = running.json(*arguments, "--after", first["after"])
    assert sorted(job["job_id"] for job in first["jobs"] + second["jobs"]) == [
        "pages/0",
        "pages/1",
        "pages/2",
    ]
    assert second["after"] is None
    assert "--after" in running.run(*arguments).stderr
    other = running.run("jobs", "--after", first["after"])
    assert other.exit_code == 2
    assert "other filters" in other.stderr

    search = (*arguments, "--arguments", "n=1")
    assert [job["job_id"] for job in running.json(*search)["jobs"]] == ["pages/1"]
    assert running.run(*search).stdout.count("pages/") == 1
    assert "cannot search archived jobs" in running.run(*search, "--archived").stderr
    too_long = running.run("jobs", "--arguments", "a b c d e f")
    assert (too_long.exit_code, "--arguments: a search has at most 5 words" in too_long.stderr) == (2, True)
    assert [job["job_id"] for job in running.json(*arguments, "--arguments", "n = 1")["jobs"]] == ["pages/1"]
    assert "No job has all these words" in running.run(*arguments, "--arguments", "n=77").stderr
    assert "limit is 0" in running.run("jobs", "--arguments", "n=1", "--limit", "0").stderr


def test_jobs_are_found_by_tag(running: Installation) -> None:
    """`size=9` matches the pair and the label with that text."""

    async def enqueue_label() -> None:
        log, partitions = (running.variables[name] for name in ("TIDELOG_LOG", "TIDELOG_PARTITIONS"))
        async with App(settings=Settings(log=log, partitions=int(partitions))).client() as client:
            await client.enqueue("w", tags=["size=9"], queue="tags", key="label", delay=3600)

    asyncio.run(enqueue_label())
    running.enqueue("w", "tags/pair", None, *DELAYED, "--tag", "size=9")
    running.enqueue("w", "tags/other", None, *DELAYED, "--tag", "size")
    for tag, found in (("size=9", ["tags/label", "tags/pair"]), ("size", ["tags/other"])):
        assert sorted(job["job_id"] for job in running.json("jobs", "--tag", tag)["jobs"]) == found


def test_a_batch_is_shown_and_closed(running: Installation) -> None:
    async def start() -> None:
        log, partitions = (running.variables[name] for name in ("TIDELOG_LOG", "TIDELOG_PARTITIONS"))
        async with App(settings=Settings(log=log, partitions=int(partitions))).client() as client:
            batch = await client.enqueue("greet", queue="unserved", key="batch", batch=True)
            for key in "ab":
                await client.enqueue("greet", queue="unserved", key=key, member_of=batch)
            await client.cancel("unserved/a")

    asyncio.run(start())
    shown = running.json("batch", "unserved/batch")
    assert shown == {
        "job_id": "unserved/batch",
        "state": "AwaitingParent",
        "open": True,
        "members": 2,
        "succeeded": 0,
        "failed": 0,
        "cancelled": 1,
    }
    assert running.run("batch", "unserved/batch", "--close").stdout == "Closed\n"
    assert "open       false\nmembers    2\n" in running.run("batch", "unserved/batch").stdout
    assert running.run("batch", "unserved/batch", "--close").exit_code == 1
    assert running.run("batch", "unserved/a").stdout == "NotFound\n"


def test_a_single_job_is_controlled(running: Installation) -> None:
    running.enqueue("greet", "controlled/a", None, *DELAYED, "--priority", "high")
    for command, result in (
        (("pause", "controlled/a"), "Paused"),
        (("resume", "controlled/a"), "Resumed"),
        (("reschedule", "controlled/a", "--delay", "3600"), "Rescheduled"),
        (("signal", "nobody", "--queue", "controlled"), "0"),
        (("limit", "controlled", "2", "--per-key"), "Ok"),
        (("rate", "controlled", "100/min", "--burst", "5"), "Ok"),
        (("cancel", "controlled/a"), "CancelledImmediately"),
        (("purge", "controlled/a"), "Purged"),
    ):
        assert running.run(*command).stdout == f"{result}\n", command


def test_a_workflow_is_shown_and_cancelled(running: Installation) -> None:
    async def start() -> None:
        log, partitions = (running.variables[name] for name in ("TIDELOG_LOG", "TIDELOG_PARTITIONS"))
        workflow = Workflow("import", key="7")
        workflow.add("first", "greet", queue="w1", delay=3600)
        workflow.add("second", "greet", queue="w2", after="first")
        async with App(settings=Settings(log=log, partitions=int(partitions))).client() as client:
            await client.start_workflow(workflow)

    asyncio.run(start())
    shown = running.json("workflow", "import:7")
    assert shown["counts"]["Scheduled"] == shown["counts"]["AwaitingParent"] == 1
    assert shown["steps"]["second"]["parents"] == ["w1/import:7:first"]
    assert shown["steps"]["first"]["terminal_at"] is None
    assert running.run("workflow", "import:7", "--cancel").stdout == "2 cancelled\n"
    assert running.run("workflow", "import:7").stdout.startswith("import:7: 2 Cancelled\n\n-  first ")
    repaired = running.run("workflow", "import:7", "--repair").stdout.splitlines()
    assert repaired[0] == "0 requeued, 0 revived, 2 left"
    assert repaired[1].startswith("w1/import:7:first was cancelled with the cause ")
    left = running.run("workflow", "import:7", "--repair", "--json")
    assert left.exit_code == 1
    assert json.loads(left.stdout)["left"].keys() == {"w1/import:7:first", "w2/import:7:second"}
    assert running.run("workflow", "import:8").stdout == "NotFound\n"
    assert running.run("workflow", "import:7", "--cancel", "--repair").exit_code == 2
