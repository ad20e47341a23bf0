"""The files of Docker Compose and the image, checked and run without a Docker engine."""

import json
import re
import shlex
import subprocess
import tomllib

import pytest
from tests.deploy.containers import DEPLOY, KAFKA, POSTGRES_ONLY, SECONDS, Host, compose, from_compose
from tests.packaging.tools import BUILD_FILES, ROOT, run
from tests.providers import kafka_jars
from tests.providers.postgres import embedded_programs
from tests.providers.waiting import wait_until

from tidelog.roles.worker.settings import WorkerSettings

DOCKERFILE = DEPLOY / "Dockerfile"
POSTGRES = DEPLOY / "postgres"
ROLES = {"engine", "projector", "worker", "observer", "monitor"}


@pytest.fixture(scope="module", params=[KAFKA, POSTGRES_ONLY], ids=["kafka-log", "postgres-log"])
def services(request, docker_compose):  # noqa: ARG001
    return compose(*request.param)["services"]


@pytest.fixture(scope="module")
def ours(services):
    """The services that run Tidelog's image."""
    return {name: service for name, service in services.items() if service.get("image") == "tidelog:local"}


def test_the_images_pass_their_linter() -> None:
    run("hadolint", str(DOCKERFILE), str(DEPLOY / "example/Dockerfile"), str(POSTGRES / "Dockerfile"))


def test_the_image_runs_tidelog_below_an_init_and_not_as_root() -> None:
    lines = DOCKERFILE.read_text(encoding="utf-8").splitlines()
    copies = [line.split()[1:-1] for line in lines if re.match(r"COPY (?!--from)", line)]
    assert tuple(name for names in copies for name in names) == BUILD_FILES
    # With a shell as process 1, the stop signal would not reach Tidelog.
    (entry,) = [line for line in lines if line.startswith("ENTRYPOINT")]
    assert json.loads(entry.removeprefix("ENTRYPOINT")) == ["tini", "-s", "--", "tidelog"]
    (user,) = [line for line in lines if line.startswith("USER")]
    assert int(user.split()[1]) >= 10_000


def test_the_image_has_all_extras_except_the_embedded_server() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    (extras,) = re.findall(r"'\.\[(.*)\]'", DOCKERFILE.read_text(encoding="utf-8"))
    assert set(extras.split(",")) == project["optional-dependencies"].keys() - {
        "dev",
        "docs",
        "embedded",
        "orjson",
    }


@pytest.mark.usefixtures("docker_compose")
def test_the_volumes_keep_their_released_names() -> None:
    project = compose(*KAFKA)
    assert {"tidelog_kafka", "tidelog_postgres", "tidelog_access"} <= {
        volume["name"] for volume in project["volumes"].values()
    }


@pytest.mark.usefixtures("docker_compose")
def test_a_variable_opens_the_database_of_the_first_release() -> None:
    services = compose(*KAFKA, EXAMPLE_DATABASE="tidelog")["services"]
    address = services["init"]["environment"]["TIDELOG_POSTGRES"]
    assert address == "postgresql://tidelog:tidelog@postgres:5432/tidelog"
    assert set(services["postgres"]["environment"].values()) == {"tidelog"}


def test_servers_have_versions_and_volumes_and_all_ports_are_local(services, ours) -> None:
    data = {"postgres": "/var/lib/postgresql"}
    if "kafka" in services:
        data["kafka"] = services["kafka"]["environment"]["KAFKA_LOG_DIRS"]
        assert services["kafka"]["image"] == f"apache/kafka:{kafka_jars.VERSION}"
    assert services.keys() - ours.keys() == data.keys()
    assert services["postgres"]["build"]["context"] == str(POSTGRES)
    assert "\nFROM postgres:18\n" in (POSTGRES / "Dockerfile").read_text(encoding="utf-8")
    for name, folder in data.items():
        assert [(each["source"], each["target"]) for each in services[name]["volumes"]] == [(name, folder)]
    assert {port["host_ip"] for each in services.values() for port in each.get("ports", ())} == {"127.0.0.1"}


@pytest.mark.parametrize(("stored", "major", "folder"), [(None, 18, "volume/18/docker"), (16, 16, "volume")])
def test_a_volume_gets_the_postgres_that_can_open_it(tmp_path, stored, major, folder) -> None:
    """The embedded package has the programs of version 16, so that version takes the place of 17."""
    volume = tmp_path / "volume"
    volume.mkdir()
    if stored:
        (volume / "PG_VERSION").write_text(f"{stored}\n")
    (tmp_path / "16").symlink_to(embedded_programs(16).parent)
    (tmp_path / "docker-entrypoint.sh").write_text('#!/bin/sh\necho "$PGDATA"\nexec "$@"\n')
    (tmp_path / "docker-entrypoint.sh").chmod(0o700)
    script = (POSTGRES / "start.sh").read_text(encoding="utf-8")
    script = script.replace("/var/lib/postgresql", str(volume)).replace("/usr/lib/postgresql", str(tmp_path))
    of_image = {"PATH": f"{tmp_path}:{embedded_programs()}", "PGDATA": str(volume / "18/docker")}
    command = ["/bin/sh", "-c", script, "start.sh", "postgres", "--version"]
    data, version = subprocess.check_output(command, env=of_image, text=True).splitlines()
    assert data == str(tmp_path / folder)
    assert version.startswith(f"postgres (PostgreSQL) {major}.")


@pytest.mark.usefixtures("docker_compose")
def test_the_only_broker_writes_to_disk_before_it_confirms() -> None:
    assert compose(*KAFKA)["services"]["kafka"]["environment"]["KAFKA_LOG_FLUSH_INTERVAL_MESSAGES"] == "1"


def test_roles_wait_for_the_topics_and_have_time_to_stop(services, ours) -> None:
    assert ours.keys() == ROLES | {"init", "tidelog"} | ({"breaker"} if "kafka" in services else set())
    assert ours["init"]["depends_on"].keys() == services.keys() - ours.keys()
    for name, service in ours.items():
        minutes, seconds = re.fullmatch(r"(?:(\d+)m)?(\d+)s", service["stop_grace_period"]).groups(0)
        assert 60 * int(minutes) + int(seconds) >= 2 * WorkerSettings().grace_seconds
        if name not in ("init", "tidelog"):
            assert service["depends_on"]["init"]["condition"] == "service_completed_successfully"
            assert service["restart"] == "unless-stopped"


def test_up_builds_the_image_once_and_never_starts_that_of_an_earlier_release(ours) -> None:
    started = {name: service for name, service in ours.items() if "profiles" not in service}
    assert [name for name, service in started.items() if "build" in service] == ["init"]
    assert {name: service["pull_policy"] for name, service in ours.items()} == {
        **dict.fromkeys(ours, "never"),
        "init": "build",
    }


def test_all_roles_use_the_same_log(services, ours) -> None:
    log = "kafka://kafka:9092" if "kafka" in services else ""
    for service in ours.values():
        assert service["environment"] == {
            "TIDELOG_LOG": log,
            "TIDELOG_POSTGRES": "postgresql://shop:shop@postgres:5432/shop",
        }


def documented(start: str) -> list[str]:
    """The arguments of a command in the manual."""
    manual = (ROOT / "docs/deploying.md").read_text(encoding="utf-8")
    return shlex.split(re.search(rf"run --rm tidelog ({start} [^#\n]*)", manual)[1])


def test_the_commands_in_the_comment_are_those_of_the_manual() -> None:
    commands = re.findall(r"run --rm tidelog ((?:monitor|enqueue) [^#\n]*)", KAFKA[0].read_text("utf-8"))
    assert list(map(shlex.split, commands)) == [documented("monitor token"), documented("enqueue")]


@pytest.mark.long
@pytest.mark.parametrize("files", [KAFKA, POSTGRES_ONLY], ids=["kafka-log", "postgres-log"])
def test_the_services_run_the_example(host: Host, files) -> None:
    services = from_compose(*files)
    tool = services["tidelog"]
    token = host.run(tool, *documented("monitor token")).strip()
    host.up(services)

    invoice = host.run(tool, *documented("enqueue send-invoice")).strip()
    assert host.ended(invoice)["output"] == {"sent": "42", "attempt": 1}
    assert host.get("monitor", 8377, f"/api/v1/jobs/{invoice}", token)["state"] == "Succeeded"
    assert list(host.folder.glob("volumes/stores/store/*/CURRENT"))

    order = host.run(tool, *documented("enqueue check-out")).strip()
    assert host.ended(order)["output"] == "order 41 is paid"
    assert {"charge", "invoice"} <= set(host.run(tool, *documented("steps")).split())

    payment = host.run(tool, *documented("enqueue charge-card")).strip()
    unpaid = [(payment, "43", "ConnectionError: the bank does not respond")]
    wait_until(lambda: host.query("SELECT 1 FROM pg_tables WHERE tablename = 'unpaid_orders'"), SECONDS)
    wait_until(lambda: host.query("SELECT * FROM unpaid_orders") == unpaid, SECONDS)
    if "breaker" in services:
        # A slow machine may have spread the ten attempts over too long a time.
        for _ in range(10):
            host.installation.run(*documented("enqueue charge-card"))
        ((actor, seconds),) = wait_until(lambda: host.query(PAUSES), SECONDS)
        assert (actor.startswith("breaker: "), seconds) == (True, 60)
    else:
        assert host.installation.run("pause", "payments").exit_code == 0
    host.run(tool, "requeue", payment)
    wait_until(lambda: not host.query("SELECT * FROM unpaid_orders WHERE job_id = $1", payment), SECONDS)
    host.down()


PAUSES = "SELECT paused_by, extract(epoch FROM paused_until - paused_at) FROM tidelog.queues WHERE paused"
