"""Nothing that an installation has had is silently created anew, and strangers do not share its groups."""

import asyncio
import json
import re
import shutil
import signal
import time
from dataclasses import replace
from uuid import uuid4

import psycopg
import pytest
from aiokafka.admin import AIOKafkaAdminClient
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database
from tests.providers.waiting import wait_until

from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.topics import Topics

TEAM = """
from tidelog import App

app = App(name={name!r})


@app.job("work", queue="team")
def work() -> None:
    pass


@app.observer("audit", states=["Succeeded"])
def audit(event) -> None:
    with open("{name}.seen", "a") as seen:
        print(event.job_id, file=seen)
"""


@pytest.fixture
def site(tmp_path, postgres_dsn, log_address) -> Installation:
    """An installation on each kind of log, after `tidelog init`."""
    site = Installation.at(tmp_path).having(postgres=postgres_dsn, log=log_address, prefix=f"t{uuid4().hex}")
    assert site.run("init", "--reply-partitions", "2").exit_code == 0
    return site


@pytest.fixture
def new_database(postgres_server):
    """Creates an empty database, or a copy of one."""
    created = []

    def create(template=None):
        created.append(asyncio.run(create_database(postgres_server, template)))
        return created[-1]

    yield create
    for dsn in created:
        asyncio.run(drop_database(postgres_server, dsn))


def sql(dsn, query):
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(query)
        return cursor.fetchall() if cursor.description else None


def on_log(site, call):
    async def run():
        async with await open_log(site.variables["TIDELOG_LOG"], create=False) as log:
            return await call(log, Topics(site.variables.get("TIDELOG_PREFIX", "tidelog")))

    return asyncio.run(run())


def topics_of(site):
    return on_log(site, lambda log, topics: log.describe_topics([spec.name for spec in topics.specs()]))


def reported(site):
    return sum(on_log(site, lambda log, topics: log.reported_offsets(topics.projector_group)).values())


def add_job(site, key):
    """Let an engine and a projector handle a job that stays waiting."""
    with site.start("engine") as engine, site.start("projector") as projector:
        site.enqueue("greet", f"greetings/{key}", {"name": "Ann"}, "--timeout", "60")
        wait_until(lambda: site.run("job", f"greetings/{key}").exit_code == 0)
        engine.stop()
        projector.stop()


def assert_refused(result, cause):
    assert result.exit_code != 0
    assert cause in result.stderr
    assert "`tidelog init --anew`" in result.stderr


@pytest.mark.parametrize(
    ("variables", "env_file", "cause"),
    [
        ({"TIDELOG_POSTGRES": ""}, "", "TIDELOG_POSTGRES is set, but empty"),
        ({"TIDELOG_URL": "postgresql://db.example/shop"}, "", "TIDELOG_URL has the address of a Postgres"),
        ({}, "TIDELOG_POSTGRES=postgresql://db.example/shop", ".env sets TIDELOG_POSTGRES"),
    ],
)
def test_the_default_postgres_is_not_created_if_something_points_elsewhere(
    embedded, monkeypatch, variables, env_file, cause
):
    monkeypatch.chdir(embedded.folder)
    (embedded.folder / ".env").write_text(env_file)
    site = replace(embedded, variables=variables)
    with site.start("up", "shop:app", "--no-monitor") as up:
        up.expect(cause)
        assert up.end() != 0
    assert_refused(site.run("init"), cause)
    assert not (embedded.folder / ".tidelog").exists()


def test_a_default_postgres_that_was_created_on_purpose_opens_again(embedded, monkeypatch):
    monkeypatch.chdir(embedded.folder)
    site = replace(embedded, variables={"TIDELOG_POSTGRES": "", "TIDELOG_LOG": ""})
    assert site.run("init", "--anew").exit_code == 0
    assert "all topics exist" in site.run("init").stdout


def test_a_host_without_the_address_of_the_tables_creates_none(site):
    add_job(site, "a")
    stray = site.having(postgres=f"embedded:{site.folder}/stray")
    assert_refused(stray.run("init"), "does not have its tables")
    assert not (site.folder / "stray").exists()


def test_another_prefix_creates_no_topics_beside_the_tables(site):
    add_job(site, "a")
    misspelt = site.having(prefix=f"t{uuid4().hex}")
    assert misspelt.run("init").exit_code != 0
    assert topics_of(misspelt) == {}


@pytest.mark.parametrize("log_address", ["kafka"], indirect=True)
def test_lost_topics_are_created_only_on_purpose_and_doctor_fails_until_it_is_acknowledged(site, kafka):
    async def delete(names):
        admin = AIOKafkaAdminClient(bootstrap_servers=kafka.address)
        await admin.start()
        await admin.delete_topics(names)
        await admin.close()

    def lose_topics():
        asyncio.run(delete(list(topics_of(site))))
        wait_until(lambda: not topics_of(site))
        assert_refused(site.run("init"), "lacks")
        assert topics_of(site) == {}
        anew = site.run("init", "--anew", "--reply-partitions", "2")
        assert (anew.exit_code, "saved for `tidelog enqueue-lost`" in anew.stderr) == (0, True)

    def fails():
        result = site.run("doctor", "--only", "projection")
        assert ("tidelog doctor --acknowledge" in result.stdout) == bool(result.exit_code)
        return bool(result.exit_code)

    add_job(site, "a")
    lose_topics()
    assert site.run("init").exit_code == 0
    assert fails()
    assert "It is acknowledged" in site.run("doctor", "--acknowledge").stdout
    assert not fails()

    add_job(site, "b")
    lose_topics()
    assert fails()


def test_doctor_fails_for_each_event_that_postgres_could_not_store_until_it_is_acknowledged(installation):
    reject = "INSERT INTO tidelog.projection_rejects SELECT 0, count(*), 'x' FROM tidelog.projection_rejects"
    for _ in range(2):
        sql(installation.variables["TIDELOG_POSTGRES"], reject)
        failed = installation.run("doctor", "--only", "rejects")
        assert (failed.exit_code, "tidelog doctor --acknowledge" in failed.stdout) == (1, True)
        assert "It is acknowledged" in installation.run("doctor", "--acknowledge").stdout
        assert installation.run("doctor", "--only", "rejects").exit_code == 0


def test_a_lost_database_is_filled_again_only_on_purpose(site, new_database):
    add_job(site, "a")
    empty = site.having(postgres=new_database())
    assert_refused(empty.run("init"), "does not have its tables")
    with empty.start("projector") as projector:
        projector.expect("does not have its tables")
        assert projector.end() != 0
    assert sql(empty.variables["TIDELOG_POSTGRES"], "SELECT to_regnamespace('tidelog')") == [(None,)]

    assert empty.run("init", "--anew").exit_code == 0
    assert empty.job("greetings/a")["state"] == "Scheduled"
    add_job(empty, "b")


@pytest.mark.long
def test_a_copy_of_the_tables_is_a_stranger_only_while_their_projectors_run(site, new_database):
    add_job(site, "a")
    copy = site.having(postgres=new_database(site.variables["TIDELOG_POSTGRES"]))
    with site.start("engine"), site.start("projector") as projector:
        before = reported(site)
        site.enqueue("greet", "greetings/b", {"name": "Bob"}, "--timeout", "60")
        site.enqueue("greet", "greetings/c", {"name": "Cy"})
        position = "SELECT sum(next_offset) FROM tidelog.projection_position"
        copied = sql(copy.variables["TIDELOG_POSTGRES"], position)[0][0]
        wait_until(lambda: reported(site) > max(before, copied))
        with copy.start("projector") as stranger, copy.start("init", "--anew") as handover:
            for process in (stranger, handover):
                process.expect("write into another database")
                assert process.end() != 0
        projector.stop()

    add_job(copy, "d")  # as after a restore from a backup
    assert copy.job("greetings/c")["state"] == "Scheduled"


def test_the_folder_of_large_values_is_made_only_once(installation):
    volume = installation.folder / "volume"
    site = installation.having(large_values=str(volume))
    assert site.run("init").exit_code == 0
    shutil.rmtree(volume / "tidelog")

    unmounted = site.run("init")
    assert (unmounted.exit_code, "its volume is mounted" in unmounted.stderr) == (0, True)
    assert list(volume.iterdir()) == []
    assert site.run("init", "--anew").exit_code == 0
    assert (volume / "tidelog").exists()


def seen_by(site, name):
    path = site.folder / f"{name}.seen"
    return set(path.read_text().split()) if path.exists() else set()


def test_an_observer_belongs_to_one_application_until_it_is_handed_over(site):
    for name in ("crm", "data"):
        (site.folder / f"{name}.py").write_text(TEAM.format(name=name))
    with site.start("observe", "crm:app") as owner:
        owner.expect("starts partitions")
        with site.start("observe", "data:app") as stranger:
            assert "`tidelog observers hand-over audit data`" in stranger.expect(
                "belongs to the application 'crm'"
            )
            assert stranger.end() != 0
        assert site.run("observers", "hand-over", "audit", "data").exit_code == 0
        owner.stop()
    assert site.run("observers", "hand-over", "adit", "data").stdout == "NotFound\n"

    with site.start("engine"), site.start("worker", "data:app"):
        site.enqueue("work", "team/between", {}, "--timeout", "60")
        with site.start("observe", "data:app"), site.start("observe", "crm:app") as former:
            wait_until(lambda: seen_by(site, "data") == {"team/between"})
            former.expect("belongs to the application 'data'")


def test_a_new_observer_gets_the_jobs_of_its_own_deploy_and_no_earlier_ones(site):
    (site.folder / "crm.py").write_text(TEAM.format(name="crm"))
    with site.start("engine"), site.start("projector"):
        with site.start("worker", "shop:app", "--queues", "greetings"):
            site.enqueue("greet", "greetings/earlier", {"name": "Ann"}, "--timeout", "60")
            site.ended("greetings/earlier")
        for key in ("first", "second"):
            with site.start("worker", "crm:app"):
                site.enqueue("work", f"team/{key}", {})
                site.ended(f"team/{key}")
        with site.start("observe", "crm:app") as observer:
            wait_until(lambda: seen_by(site, "crm") >= {"team/first", "team/second"})
            observer.stop()
    assert seen_by(site, "crm") == {"team/first", "team/second"}


def expire_everything(installation):
    """Shorten the retention of the log in Postgres, and clean it."""
    update = "UPDATE tidelog_log.topics SET retention_ms = 1 WHERE name ~ 'commands|links|transitions'"
    sql(installation.variables["TIDELOG_LOG"], update)
    on_log(installation, lambda log, _: log.clean())


def kept(installation, topic):
    """How many records the log has in a topic."""

    async def count(log, topics):
        tps = [TopicPartition(getattr(topics, topic), number) for number in range(3)]
        return sum([await log.end_offset(tp) - await log.start_offset(tp) for tp in tps])

    return on_log(installation, count)


def test_retention_in_postgres_waits_for_each_reader_and_doctor_names_it(installation):
    def holders():
        expire_everything(installation)
        findings = json.loads(installation.run("doctor", "--only", "lag", "--json").stdout)["findings"]
        return {each["title"].split()[0] for each in findings if "holds retention" in (each["title"] or "")}

    with installation.start("observe", "shop:app", "--observer", "watch") as observer:
        observer.expect("starts partitions")
        observer.stop()
    sql(installation.variables["TIDELOG_LOG"], "SELECT tidelog.enqueue('greet', '{}', queue => 'greetings')")
    assert (holders(), kept(installation, "commands")) == ({"tidelog-engine"}, 1)

    with installation.start("engine") as engine:
        wait_until(lambda: kept(installation, "transitions"))
        engine.stop()  # it stores the job, so that no successor needs its event
    with installation.start("engine"):
        wait_until(lambda: holders() == {"tidelog-projector", "tidelog-observer-watch"})
        expire_everything(installation)  # the engine may have reported only after the last cleaning
        assert (kept(installation, "commands"), kept(installation, "transitions")) == (0, 1)
    with installation.start("projector"):
        wait_until(lambda: holders() == {"tidelog-observer-watch"})
    assert (holders(), kept(installation, "transitions")) == ({"tidelog-observer-watch"}, 1)
    assert installation.run("observers", "forget", "watch").exit_code == 0
    assert (holders(), kept(installation, "transitions")) == (set(), 0)


def test_retention_keeps_the_events_that_the_successor_of_a_killed_engine_needs(installation):
    with installation.start("engine") as engine, installation.start("projector"):
        installation.enqueue("greet", "greetings/a", {"name": "Ann"}, "--timeout", "60")
        wait_until(lambda: reported(installation))
        wait_until(lambda: expire_everything(installation) or not kept(installation, "commands"))
        engine.signal(signal.SIGKILL)
    with installation.start("up", "shop:app", "--no-monitor"):
        assert installation.ended("greetings/a")["state"] == "Succeeded"


def test_a_rebuild_keeps_the_audit_that_is_older_than_the_log(installation):
    audit = "SELECT actor FROM tidelog.audit ORDER BY at"
    with installation.start("engine"), installation.start("projector"):
        assert installation.run("limit", "greetings", "4", "--actor", "ann", "--timeout", "60").exit_code == 0
        wait_until(lambda: expire_everything(installation) or not kept(installation, "transitions"))
        sql(
            installation.variables["TIDELOG_LOG"],
            "UPDATE tidelog_log.topics SET retention_ms = NULL WHERE name ~ 'tr'",
        )
        assert installation.run("limit", "greetings", "5", "--actor", "bob").exit_code == 0
    for _ in range(2):
        assert installation.run("rebuild").exit_code == 0
        assert sql(installation.variables["TIDELOG_POSTGRES"], audit) == [("ann",), ("bob",)]


def test_beginning_anew_under_a_wrong_prefix_spares_the_tables_of_a_running_installation(site):
    add_job(site, "a")
    misspelt = site.having(prefix=f"t{uuid4().hex}")
    with site.start("projector") as projector:
        projector.expect("Projector started")
        refused = misspelt.run("init", "--anew")
    assert refused.exit_code != 0
    assert topics_of(misspelt) == {}
    assert site.job("greetings/a")["state"] == "Scheduled"


def test_an_observer_that_only_a_worker_has_declared_is_listed_until_it_is_forgotten(site):
    with (
        site.start("engine"),
        site.start("projector"),
        site.start("worker", "shop:app", "--queues", "watched") as worker,
    ):
        worker.expect("serves the queues")  # a new observer gets only the events after this start
        site.enqueue("greet", "watched/a", {"name": "Ann"}, "--timeout", "60")
        site.ended("watched/a")
    [behind] = re.findall(r"watch is (\d+) events", site.run("doctor", "--only", "observers").stdout)
    assert int(behind) >= 3  # those of the job, and some about its worker
    assert site.run("observers", "forget", "watch").exit_code == 0
    assert [each["observer"] for each in site.json("observers")["observers"]] == ["stuck"]


@pytest.mark.parametrize("log_address", ["kafka"], indirect=True)
def test_on_kafka_a_retention_that_deletes_unread_events_needs_force(site):
    async def write_old_event(log, topics):
        two_days_ago = round((time.time() - 2 * 86_400) * 1_000)
        record = NewRecord(topics.transitions, 0, b"k", b"{}", written_at=two_days_ago)
        await (await log.producer()).append([record], timeout=30)

    on_log(site, write_old_event)
    refused = site.run("retention", "1d")
    assert (refused.exit_code, "the projector has not read" in refused.stderr) == (1, True)
    assert site.run("retention", "3d").exit_code == 0
    assert site.run("retention", "1d", "--force").exit_code == 0
