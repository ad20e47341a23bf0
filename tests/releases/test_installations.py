"""An installation that a release has stored opens whole, and each of its waiting jobs runs exactly once.

A restore is expensive, so one test for each release does it, and then passes through the
stages below. Each stage lists the functions of `continuing`, with the first release that has their data.
"""

import asyncio
import shutil
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import mkdtemp

import pytest
from rocksdict import Options, Rdict
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database
from tests.releases.checkout import ROOT
from tests.releases.continuing import applications, schemas, shop, tenants
from tests.releases.restored import Site
from tests.releases.stored import FOLDER, KEEP_EVERYTHING, RELEASES, migrations
from tests.releases.test_upgraded_schemas import definitions
from tests.releases.test_upgraded_schemas import upgrade as upgrade_schemas

from tidelog.log.address import open_log

BEFORE_ANY_ENGINE = (
    ("0.1.0", shop.check_documents),
    ("0.5.0", applications.check_large_values),
    ("0.6.0", applications.check_marks_notes_and_dropped_tries),
    ("0.7.0", applications.check_lost_changes),
    ("0.9.0", applications.check_the_shortcut),
    ("0.11.0", applications.check_that_the_superseded_menu_is_spared),
    ("0.12.0", tenants.check_tables),
)
WITH_AN_ENGINE = (
    ("0.3.0", applications.finish_steps_waits_and_data_keys),
    ("0.4.0", applications.finish_calls_failures_and_erasures_on_their_branches),
    ("0.5.0", applications.finish_durable_jobs_and_large_values_without_repeating_steps),
    ("0.6.0", applications.finish_the_next_version_by_marks_and_cursors),
    ("0.7.0", applications.finish_undos_in_order_and_repeat_lost_commands),
    ("0.8.0", applications.finish_cold_jobs_and_failed_jobs_of_chunks),
    ("0.9.0", applications.finish_emitting_jobs_for_their_followers),
    ("0.10.0", applications.purge_the_newer_price),
    ("0.12.0", tenants.finish_jobs),
)
WITH_A_SHORT_RETENTION = (
    ("0.11.0", applications.repair_failures_with_what_they_have_kept),
    ("0.12.0", tenants.check_retention),
)
FROM_THE_OTHER_STORES = (("0.8.0", applications.finish_cold_jobs_and_failed_jobs_of_chunks),)
ROLES = ("engine", "projector")
THROUGHPUT = "SELECT * FROM public.throughput ORDER BY queue"


def site_in(folder, release, dsn):
    site = Site(release, Installation(folder, KEEP_EVERYTHING).having(postgres=dsn))
    site.deploy()
    return site


def run_stage(site, stage, subtests, *roles):
    functions = [function for version, function in stage if not site.release.is_before(version)]
    with ExitStack() as processes:
        for role in roles if functions else ():
            processes.enter_context(site.running(role))
        for function in functions:
            with subtests.test(function.__name__):
                function(site)


@contextmanager
def stores_of(site, file):
    """Restore the stores of an engine, if the release has any. Since 0.8.0, engines must then use them."""

    async def restore():
        async with await open_log(site.dsn) as log:
            site.release.restore_stores(log.address, site.installation.folder, file)

    def open_stores():
        for path in (site.installation.folder / ".tidelog/store").iterdir():
            with closing(Rdict(str(path), Options(raw_mode=True))) as store:
                yield store

    if site.release.has(file):
        asyncio.run(restore())
    if site.release.is_before("0.8.0"):
        yield
        return
    for store in open_stores():
        store[b"!"] = b"gone if an engine reads the partition again from its start"
    yield
    assert [b"!" in store for store in open_stores()] == [True] * 12


def upgrade(site):
    async def pack_records_into_blocks():
        async with await open_log(site.dsn) as log:
            return await log.clean()

    throughput = site.query(THROUGHPUT)
    assert throughput
    has_new_migrations = migrations(ROOT).keys() != site.release.json("release.json")["migrations"].keys()
    assert ("upgraded the schema from version" in site.run("init")) == has_new_migrations
    assert asyncio.run(pack_records_into_blocks()) > 0
    assert set(throughput) <= set(site.query(THROUGHPUT))


@contextmanager
def copy_of(site, server):
    folder = Path(mkdtemp(dir=site.installation.folder))
    dsn = asyncio.run(create_database(server, site.dsn))
    try:
        yield site_in(folder, site.release, dsn)
    finally:
        asyncio.run(drop_database(server, dsn))


def check_that_commands_say_to_run_init(site):
    for command in ("doctor", "job billing/paid", "queues", "schedules", "workers", "observers", "retention"):
        result = site.installation.run(*command.split())
        said = " ".join(result.output.split())
        assert result.exit_code == 0 or "`tidelog init`" in said, said
        assert not any(sql in said for sql in ("does not exist", "HINT")), said
        assert said.count("older than this release") <= 1, said


@pytest.fixture(params=RELEASES, ids=str)
def site(request, postgres_dsn, tmp_path, monkeypatch):
    asyncio.run(request.param.restore(postgres_dsn, tmp_path))
    shutil.copy(FOLDER / "shop.py", tmp_path)
    monkeypatch.chdir(tmp_path)
    return site_in(tmp_path, request.param, postgres_dsn)


@pytest.fixture(scope="session")
def new_definitions(postgres_server):
    async def dump():
        dsn = await create_database(postgres_server)
        await upgrade_schemas(dsn)
        found = await definitions(dsn)
        await drop_database(postgres_server, dsn)
        return found

    return asyncio.run(dump())


def test_a_stored_installation_opens_whole_and_its_waiting_jobs_run_once(
    site, postgres_server, new_definitions, subtests
):
    with subtests.test("schemas"), copy_of(site, postgres_server) as copy:
        asyncio.run(schemas.check_upgrade(copy, new_definitions))
    with stores_of(site, "stores.json.gz"):
        if site.release.is_before("0.3.0"):
            check_that_commands_say_to_run_init(site)
        upgrade(site)
        run_stage(site, BEFORE_ANY_ENGINE, subtests)
        if site.release.has("standby.json.gz"):  # either engine has copied the partitions of the other one
            with copy_of(site, postgres_server) as copy, stores_of(copy, "standby.json.gz"):
                run_stage(copy, FROM_THE_OTHER_STORES, subtests, *ROLES)
        with subtests.test("shop"):
            shop.finish_jobs(site)
        run_stage(site, WITH_AN_ENGINE, subtests, *ROLES)
    forgetful = site.having(retention_succeeded="1s", retention_cancelled="1s")
    run_stage(forgetful, WITH_A_SHORT_RETENTION, subtests, *ROLES)
    if not site.release.is_before("0.10.0"):
        site.run("rebuild")
        applications.check_that_the_older_price_is_spared(site)
