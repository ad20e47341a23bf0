"""Continues the stored jobs of each application, with a worker of its own. An engine and a projector run."""

import asyncio
from collections import Counter

from tests.providers.waiting import until, wait_until
from tests.releases import depot, kitchen, library, newsroom, sagas, studio, travel, vault
from tests.releases.restored import SECONDS, Site

_FAILING = "SELECT name FROM tidelog.step_notes WHERE job_id LIKE 'theatre/%' AND error <> ''"


async def _outputs(client, queue, keys):
    return {key: (await client.wait(f"{queue}/{key}", SECONDS)).output_value for key in keys}


def _worker(site, application, **options):
    return site.running("worker", f"tests.releases.{application}", **options)


def finish_steps_waits_and_data_keys(site: Site) -> None:
    expected = {
        "ann": "hello ann",
        "sleeping": "ann paid 39.98",
        "in-line": "hello again",
        "unapproved": "approved by cy",
        "side-by-side": "reminded",
        "snoozing": {"page": 7},
    }

    async def finish(client):
        for key in ("sleeping", "side-by-side", "snoozing"):
            await client.reschedule(f"vault/{key}", timeout=SECONDS)
        await client.signal_job("vault/unapproved", "late", "cy")
        return await _outputs(client, "vault", expected)

    with _worker(site, "vault:app"):
        assert site.with_client(finish, vault.app) == expected
    assert site.steps("vault") == {"vault/sleeping:second": 1}


def finish_calls_failures_and_erasures_on_their_branches(site: Site) -> None:
    by_wallet = "wallet after declined with code 51"
    expected = {
        "calling": "train (DeadLettered) and room 7 for 39.98",
        "failed-call": "flight",
        "caught": by_wallet,
        "caught-encrypted": by_wallet,
        "withdrawn": "card",
        **dict.fromkeys(("timeout", "wait_for", "nested"), "wallet"),
    }

    async def finish(client):
        for key in ("caught", "caught-encrypted", "erased", "withdrawn", "timeout", "wait_for", "nested"):
            await client.reschedule(f"travel/{key}", timeout=SECONDS)
        await client.signal_job("agency/hotel", "room", "room 7")
        await client.requeue("travel/failed-call")
        assert (await client.wait("travel/erased", SECONDS)).state == "Quarantined"
        return await _outputs(client, "travel", expected)

    with _worker(site, "travel:app"):
        assert site.with_client(finish, travel.app) == expected
    assert site.steps("travel", "agency") == {"travel/failed-call:flight": 1, "travel/withdrawn:card": 1}


def check_large_values(site: Site) -> None:
    """Each application has stored a payload, a step, a signal, an output, and the output of a child."""
    assert site.query("SELECT count(*) FROM tidelog.large_values") == [(10,)]
    installation = site.having(large_values="postgres").installation
    for queue in studio.APPS:
        assert ("data_key" in installation.job(f"{queue}/large")["payload"]) == (queue == "encrypted")


def _finish_durable_jobs(site, queue):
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
    remaining = (
        "crashed:bank",
        "sleeping:bill",
        "between_tries:agent",
        "failed:card",
        "gathering:last",
        "branching:cut-open-3",
    )

    async def finish(client):
        for key in ("sleeping", "between_tries", "large"):
            await client.reschedule(f"{queue}/{key}", timeout=SECONDS)
        for key in ("waiting", "racing"):
            await client.signal_job(f"{queue}/{key}", "approval", "cy", timeout=SECONDS)
        for number in (3, 2, 1):
            await client.signal_job(
                f"{queue}-set/open-{number}", "approval", f"take {number}", timeout=SECONDS
            )
        await client.requeue(f"{queue}/failed", timeout=SECONDS)
        return await _outputs(client, queue, expected)

    with _worker(site, f"studio:{queue}"):
        assert site.with_client(finish, studio.APPS[queue]) == expected
    assert site.steps(queue, f"{queue}-set") == {f"{queue}/{step}": 1 for step in remaining}


def finish_durable_jobs_and_large_values_without_repeating_steps(site: Site) -> None:
    for queue in studio.APPS:
        _finish_durable_jobs(site.having(large_values="postgres"), queue)


def check_marks_notes_and_dropped_tries(site: Site) -> None:
    marks = site.column(
        "SELECT json_array_elements_text(marks) FROM tidelog.job_steps WHERE job_id !~ '^(sagas|suites)/'"
    )
    assert marks == {"undo", "fallback", "lost", "cursor", "cleared", "race", "raised"}
    assert site.column("SELECT name FROM tidelog.job_steps WHERE name LIKE 'f%rehearse'") == {
        "failed#7:rehearse"
    }
    assert site.column("SELECT job_id FROM tidelog.jobs WHERE is_follow_up") == {"theatre/early"}
    assert site.column(_FAILING) == {"rehearse"}
    assert "the actor is ill" in " ".join(site.run("why", "theatre/crowded").split())


def finish_the_next_version_by_marks_and_cursors(site: Site) -> None:
    expected = {
        "crowded": "ConnectionError",
        "failed_race": "invited",
        "cleaned_up": "cash at the side",
        "paging": [3, 5],
        "early": 1,
    }

    async def finish(client):
        async def races_again():
            return (await client.get("theatre/failed_race")).wait

        for key in ("crowded", "cleaned_up", "paging", "early"):
            await client.reschedule(f"theatre/{key}", timeout=SECONDS)
        for key in ("undone", "failed_race"):
            await client.requeue(f"theatre/{key}")
        await until(races_again, pause=0.05)
        await client.signal_job("theatre/failed_race", "invitation")
        undone = await client.wait("theatre/undone", SECONDS)
        assert undone.state == "DeadLettered"
        assert "'cancel'" in undone.terminal_cause
        return await _outputs(client, "theatre", expected)

    with _worker(site, "theatre:app", has_failures=True):
        assert site.with_client(finish) == expected
    wait_until(lambda: not site.column(_FAILING))
    assert site.steps("theatre") == {"theatre/crowded:rehearse": 2, "theatre/failed_race:card": 1}


def check_lost_changes(site: Site) -> None:
    assert site.column("SELECT action FROM tidelog.lost_changes") == {"cancel", "end", "signal_job", "step"}
    is_reported = "the log has lost" in site.installation.run("doctor", "--only", "projection").output
    assert is_reported == site.release.is_before("0.12.0"), "from that release on, the loss is acknowledged"


def finish_undos_in_order_and_repeat_lost_commands(site: Site) -> None:
    stored = site.release.json("installation.json")["jobs"]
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

    async def finish(client):
        await client.reschedule(sleeping)
        for key in ("waiting", "failed", "past-pivot"):
            await client.cancel(f"sagas/{key}")
        await client.requeue("sagas/undo-failed")
        return {key: await client.wait(f"sagas/{key}", SECONDS) for key in (*expected, "lost-signal")}

    with _worker(site, "sagas:app"):
        assert "Repeated 2 commands" in site.run("repeat-lost", "--timeout", str(SECONDS))
        ended = site.with_client(finish, sagas.app)

    assert ended.pop("lost-signal").output_value == "approved by gus"
    assert {job.state for job in ended.values()} == {"Cancelled"}
    ran = [line.split(":") for line in site.lines("steps.txt") if line.startswith("sagas/")]
    assert {key: [step for job_id, step in ran if job_id == f"sagas/{key}"] for key in expected} == expected
    assert len(ran) == sum(map(len, expected.values()))


def finish_cold_jobs_and_failed_jobs_of_chunks(site: Site) -> None:
    unfinished = library.LOST | library.RETRIED | library.BACKLOG

    async def finish(client):
        await client.requeue("library/lost", timeout=SECONDS)
        for key in library.RETRIED:
            await client.reschedule(f"library/{key}")
        await client.resume_queue("library")
        return {key: await client.wait(f"library/{key}", SECONDS) for key in unfinished}

    with _worker(site, "library:app"):
        ended = site.with_client(finish)

    outputs = {key: job.output_value for key, job in ended.items()}
    assert outputs == {key: text.upper() for key, text in unfinished.items()}
    assert {key for key, job in ended.items() if job.attempt == 2} >= library.RETRIED.keys()
    assert site.steps("library") == {f"library/{key}:index": 1 for key in unfinished}


def _unlogged_job(site):
    jobs = site.release.json("installation.json")["jobs"]
    [job_id] = [job_id for job_id, job in jobs.items() if job["queue"] == "newsroom" and not job["attempt"]]
    return job_id


def check_the_shortcut(site: Site) -> None:
    """In 0.9.0, a handler's enqueue has bypassed the topic of the commands."""
    commands = repr(asyncio.run(depot.read(site.dsn, site.settings.topics.commands)))
    assert "newsroom/none" in commands
    assert (_unlogged_job(site) in commands) == (site.release.version != "0.9.0")


def finish_emitting_jobs_for_their_followers(site: Site) -> None:
    followed, unlogged = site.release.json("installation.json")["followed"], _unlogged_job(site)
    whole = {"headline": ["headline by Zoë"], "body": ["body by Zoë"]}

    async def read_all(client, followed):
        return {
            key: (await newsroom.read(client, f"newsroom/{key}", shown, after=cursor))[0]
            for key, (shown, cursor) in followed.items()
        }

    async def finish(client):
        assert (await newsroom.read(client, "newsroom/retries"))[0] == whole | {"body": []}
        for job_id in ("newsroom/retries", unlogged):
            await client.reschedule(job_id, timeout=SECONDS)
        await client.requeue("newsroom/gives-up")
        with _worker(site, "newsroom:app"):  # only now, because the stored retry may be due already
            for job_id in (unlogged, *(f"newsroom/{key}" for key in newsroom.TROUBLES)):
                assert (await client.wait(job_id, SECONDS)).state == "Succeeded"
        from_the_start = await read_all(client, dict.fromkeys(newsroom.TROUBLES, ((), None)))
        return from_the_start, await read_all(client, followed)

    from_the_start, from_the_cursors = site.with_client(finish, newsroom.app)
    assert followed["hangs"][0]["body"] == ["draft"]
    assert from_the_start == from_the_cursors == dict.fromkeys(newsroom.TROUBLES, whole)
    remaining = [f"newsroom/{key}:body" for key in ("retries", "gives-up", "hangs")]
    assert site.steps("newsroom") == Counter([*remaining, f"{unlogged}:headline", f"{unlogged}:body"])


def _spared(site, queue):
    return site.installation.json("requeue", "--queue", queue, "--dry-run")["spared"]


def check_that_the_older_price_is_spared(site: Site) -> None:
    assert _spared(site, "billing") == 1


def purge_the_newer_price(site: Site) -> None:
    site.run("purge", "billing/new-price", "--timeout", str(SECONDS))
    wait_until(lambda: site.installation.run("job", "billing/new-price").exit_code)
    check_that_the_older_price_is_spared(site)


def check_that_the_superseded_menu_is_spared(site: Site) -> None:
    assert _spared(site, "kitchen") == 1


def repair_failures_with_what_they_have_kept(site: Site) -> None:
    """The engine keeps ended jobs only for a second."""

    def are_unneeded_jobs_purged():
        """In each partition, these have ended after the kept jobs."""
        return all(site.installation.run("job", f"{queue}/unneeded").exit_code for queue in kitchen.QUEUES)

    async def repair(client):
        await client.requeue("kitchen/dough", timeout=SECONDS)
        await client.revive("pantry/cake", timeout=SECONDS)
        cake = await client.wait("pantry/cake", SECONDS)
        await client.requeue("kitchen/dinner", timeout=SECONDS)
        return cake.output_value, (await client.wait("kitchen/dinner", SECONDS)).output_value

    with _worker(site, "kitchen:app"):
        wait_until(are_unneeded_jobs_purged)
        assert site.with_client(repair) == ("flour and water and jam", ["salad", "soup"])
