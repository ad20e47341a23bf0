"""On Kafka, a source, a sink, a dead-letter topic and the jobs of tenants continue where they stopped."""

import asyncio
import shutil
import signal

import pytest
from tests.cli.running import PROCESS_SECONDS, Installation
from tests.providers.waiting import wait_until
from tests.releases import depot
from tests.releases.broker import running_broker, settings_of
from tests.releases.continuing import tenants
from tests.releases.restored import Site
from tests.releases.stored import KEEP_EVERYTHING, RELEASES

ORDERS = [*depot.WRITTEN, *depot.UNWRITTEN, *depot.ENQUEUED, *depot.UNREAD]
FAILURES = {0: b"Quarantined", 2: b"DeadLettered", 5: b"Quarantined", 6: b"DeadLettered", 8: b"DeadLettered"}
"""How the jobs of the bad orders end, by offset."""


@pytest.fixture(params=RELEASES[4:], ids=str)
def site(request, java, postgres_dsn, tmp_path):  # noqa: ARG001
    asyncio.run(request.param.restore_on_kafka(postgres_dsn, tmp_path))
    with running_broker(tmp_path / "broker", tmp_path / "kafka/data") as broker:
        installation = Installation(tmp_path, KEEP_EVERYTHING | settings_of(broker, tmp_path))
        site = Site(request.param, installation.having(postgres=postgres_dsn))
        site.deploy()
        yield site


def check_that_each_record_gets_one_output_or_one_dead_letter(installation):
    address = installation.variables["TIDELOG_LOG"]

    def read(topic):
        return asyncio.run(depot.read(address, topic))

    def run_until(shipments, lost_parcels):
        with installation.start("up", depot.APP, "--no-monitor", "--quarantine-after", "0") as process:
            process.expect("Tidelog is up")
            wait_until(lambda: len(read(depot.SHIPMENTS)) >= shipments, PROCESS_SECONDS)
            wait_until(lambda: len(read(depot.FAILED)) >= len(FAILURES), PROCESS_SECONDS)
            process.signal(signal.SIGTERM)
            assert process.end() == 0
            said = "".join(process.said)
        assert said.count("Traceback") == lost_parcels, said

    assert (len(read(depot.SHIPMENTS)), len(read(depot.FAILED))) == (1, 1)
    run_until(shipments=5, lost_parcels=2)

    # Records that are read again must get the job ids that the release gave them.
    installation.json("observers", "seek", "source:ship", "beginning")
    asyncio.run(depot.produce(address, [(b"ann", b'{"id":9}')]))
    run_until(shipments=6, lost_parcels=0)

    shipped = sorted((int(record.value), record.key) for record in read(depot.SHIPMENTS))
    assert shipped == [(1, b"ann"), (3, b"bob"), (4, b"cy"), (6, b"eve"), (8, b"fay"), (9, b"ann")]
    letters = [(dict(record.headers), record) for record in read(depot.FAILED)]
    assert sorted(int(headers["tidelog-offset"]) for headers, _ in letters) == list(FAILURES)
    for headers, letter in letters:
        offset = int(headers["tidelog-offset"])
        assert (letter.key, letter.value, headers["tidelog-state"]) == (*ORDERS[offset], FAILURES[offset])
        assert depot.HEADER in letter.headers
    runs = (installation.folder / "runs.txt").read_text(encoding="utf-8").split()
    assert sorted(map(int, runs)) == [3, 5, 6, 7, 8, 9]


def check_that_a_lost_folder_is_not_created_again(site):
    shutil.rmtree(site.installation.folder / "values")
    assert "cannot use large values" in site.installation.run("init").output
    assert not (site.installation.folder / "values").exists()


def test_a_stored_installation_continues(site):
    has_tenants = not site.release.is_before("0.12.0")
    site.run("init")
    if has_tenants:
        tenants.check_tables(site)
    check_that_each_record_gets_one_output_or_one_dead_letter(site.installation)
    if has_tenants:
        with site.running("engine"), site.running("projector"):
            tenants.finish_jobs(site)
        check_that_a_lost_folder_is_not_created_again(site)
