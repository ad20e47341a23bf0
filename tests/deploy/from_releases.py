"""Runs the Compose files of a release with its own code, stops it, and starts today's files on its data.

`make upgrade` runs this file. The tests leave it out, because it installs releases from the git history.
"""

from dataclasses import replace

import pytest
from tests.deploy.containers import KAFKA, POSTGRES_ONLY, SECONDS, Host, from_compose, moving
from tests.providers.waiting import wait_until
from tests.releases.checkout import install
from tests.releases.stored import Release

ONE_FILE = ("docker-compose.yml",)
TWO_FILES = (*ONE_FILE, "docker-compose.kafka.yml")


@pytest.mark.parametrize(
    ("version", "old_files", "new_files"),
    [
        pytest.param("0.3.0", ONE_FILE, KAFKA, id="0.3.0-moves"),
        pytest.param("0.3.0", ONE_FILE, POSTGRES_ONLY, id="0.3.0-stays-in-postgres"),
        pytest.param("0.3.0", TWO_FILES, KAFKA, id="0.3.0-on-kafka"),
        pytest.param("0.1.0", ONE_FILE, KAFKA, id="0.1.0-on-kafka"),
    ],
)
def test_up_continues_with_the_data_of_a_release(host: Host, version, old_files, new_files):
    release = install(Release(version).commit)
    own_disk = {"/app/.tidelog": "old-{replica}"}  # their engines had no volume
    old = {
        name: replace(service, programs=release / "venv/bin", volumes=own_disk | service.volumes)
        for name, service in from_compose(*(release / "source" / file for file in old_files)).items()
    }
    new = from_compose(*new_files)
    del new["monitor"]  # it has no token

    def enqueue(services, key: str) -> None:
        options = ("--queue", "billing", "--key", key, "--payload", f'{{"order_id": "{key}"}}')
        host.run(services["tidelog"], "enqueue", "send-invoice", *options)

    def succeeded() -> set[str]:
        rows = host.query("SELECT job_id FROM tidelog.jobs WHERE state = 'Succeeded' AND attempt = 1")
        return {job_id for (job_id,) in rows}

    host.run(old["init"])
    roles = [host.start(old[name]) for name in ("engine", "engine", "projector", "worker")]
    enqueue(old, "done")
    wait_until(lambda: succeeded() == {"billing/done"}, SECONDS)
    host.run(old["tidelog"], "pause", "billing")
    enqueue(old, "waiting")

    must_move = (version, old_files, new_files) == ("0.3.0", ONE_FILE, KAFKA)
    if must_move:
        assert host.start(new["init"]).end() > 0
    first = moving(new["init"]) if must_move else new["init"]
    for role in roles:
        role.popen.terminate()
    for role in roles:
        role.end()
    host.run(first)

    for key in ("after-first-up", "after-second-up"):
        host.up(new)
        enqueue(new, key)
        assert host.installation.job("billing/waiting")["state"] == "Scheduled"  # the pause has stayed
        host.down()
    host.up(new)
    host.run(new["tidelog"], "resume", "billing")
    expected = {f"billing/{key}" for key in ("done", "waiting", "after-first-up", "after-second-up")}
    wait_until(lambda: succeeded() == expected, SECONDS)
    host.run(new["tidelog"], "doctor")
    host.down()
    host.run(new["tidelog"], "rebuild")
    assert succeeded() == expected
    assert host.installation.events("billing/done") == ["enqueued", "leased", "succeeded"]
