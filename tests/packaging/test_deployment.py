"""`deploy/` and the files of Docker Compose, checked without Docker."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Mapping
from typing import Any, TypeAlias

import pytest
import typer
import typer.main
from ruamel.yaml import YAML
from tests.cli.running import SECONDS, Installation
from tests.packaging.tools import BUILD_FILES, ROOT, run
from tests.providers.postgres import server_folder

from tidelog.admin.doctor.examine import NAMES, ON_REQUEST
from tidelog.cli.commands import app
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.settings import Settings

COMPOSE = ROOT / "docker-compose.yml"
WITH_KAFKA = ROOT / "docker-compose.kafka.yml"
DOCKERFILE = ROOT / "deploy" / "Dockerfile"

Services: TypeAlias = Mapping[str, Mapping[str, Any]]


@pytest.fixture(scope="module", params=[(COMPOSE,), (COMPOSE, WITH_KAFKA)], ids=["postgres", "kafka"])
def services(request: pytest.FixtureRequest) -> Services:
    merged: dict[str, Any] = {}
    for file in request.param:
        merged = merge(merged, YAML(typ="safe", pure=True).load(file))
    found: Services = merged["services"]
    return found


def merge(base: Mapping[str, Any], added: Mapping[str, Any]) -> dict[str, Any]:
    """Combine two files as Docker Compose does with `-f base -f added`, for files that share no lists."""
    both = {name: merge(base[name], added[name]) for name in base.keys() & added.keys()}
    return {**base, **added, **both}


@pytest.fixture(scope="module")
def ours(services: Services) -> Services:
    """The services that run Tidelog's image."""
    return {name: service for name, service in services.items() if service["image"] == "tidelog:local"}


def test_the_files_pass_their_linters() -> None:
    run("check-jsonschema", "--builtin-schema", "vendor.compose-spec", str(COMPOSE), str(WITH_KAFKA))
    run("hadolint", str(DOCKERFILE))


def test_the_image_runs_tidelog_as_process_1_and_not_as_root() -> None:
    lines = DOCKERFILE.read_text(encoding="utf-8").splitlines()
    copies = [line.split()[1:-1] for line in lines if re.match(r"COPY (?!--from)", line)]
    assert tuple(name for names in copies for name in names) == BUILD_FILES
    # With a shell as process 1, the stop signal would not reach Tidelog.
    (entry,) = [line for line in lines if line.startswith("ENTRYPOINT")]
    assert json.loads(entry.removeprefix("ENTRYPOINT")) == ["tidelog"]
    (user,) = [line for line in lines if line.startswith("USER")]
    assert int(user.split()[1]) >= 10_000


def test_servers_have_versions_local_ports_and_volumes(services: Services, ours: Services) -> None:
    data = {"postgres": "/var/lib/postgresql/data"}
    if "kafka" in services:
        data["kafka"] = services["kafka"]["environment"]["KAFKA_LOG_DIRS"]
    assert services.keys() - ours.keys() == data.keys()
    for name, folder in data.items():
        service = services[name]
        assert re.fullmatch(r"[a-z/]+:\d[\d.]*", service["image"])
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])
        assert service["volumes"] == [f"{name}:{folder}"]


def test_roles_wait_for_the_topics_and_have_time_to_stop(services: Services, ours: Services) -> None:
    assert {"engine", "projector", "worker", "monitor", "init", "tidelog"} == ours.keys()
    assert ours["init"]["depends_on"].keys() == services.keys() - ours.keys()
    for name, service in ours.items():
        assert int(service["stop_grace_period"].removesuffix("s")) >= 2 * WorkerSettings().grace_seconds
        if name not in ("init", "tidelog"):
            assert service["depends_on"] == {"init": {"condition": "service_completed_successfully"}}
            assert service["restart"] == "unless-stopped"


def test_up_builds_the_image_once(ours: Services) -> None:
    started = {name: service for name, service in ours.items() if "profiles" not in service}
    assert [name for name, service in started.items() if "build" in service] == ["init"]
    assert {(service["image"], service["pull_policy"]) for service in ours.values()} == {
        ("tidelog:local", "never")
    }


def test_commands_and_health_checks_exist(ours: Services) -> None:
    # If the log responds, the role may still hang. These checks find the work that it leaves undone.
    expected = {"engine": "lag", "projector": "projection", "worker": "worker"}
    for name, service in ours.items():
        parse(service["command"])
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", ()))
        if name in expected:
            program, *arguments = service["healthcheck"]["test"][1:]
            assert program == "tidelog"
            parse(arguments)
            checks = arguments[-1].split(",")
            assert expected[name] in checks
            assert set(checks) <= {*NAMES, *ON_REQUEST}


def parse(arguments: list[str]) -> None:
    """Parse a command line as `tidelog` does, without running it."""
    group = typer.main.get_command(app)
    assert isinstance(group, typer.core.TyperGroup)
    name, *rest = arguments
    with group.commands[name].make_context(name, rest):
        pass


def test_all_roles_use_the_same_log(
    services: Services, ours: Services, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    variables = ours["engine"]["environment"]
    assert all(service["environment"] == variables for service in ours.values())
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    settings = Settings()
    assert "@postgres:5432/" in settings.postgres
    assert settings.log == ("kafka://kafka:9092" if "kafka" in services else settings.postgres)
    assert caplog.records == []  # unknown settings are logged


@pytest.mark.parametrize("services", [(COMPOSE,)], indirect=True)
def test_the_example_runs_the_command_in_the_comment(ours: Services) -> None:
    usage = COMPOSE.read_text(encoding="utf-8")
    token, command = (
        re.search(rf"run --rm tidelog ({name} [^#\n]*)", usage) for name in ("monitor", "enqueue")
    )
    assert token is not None
    assert command is not None
    with server_folder() as folder:
        installed = Installation.at(folder).having(monitor_access=f"{folder}/monitor.toml")
        example = Installation(ROOT / "deploy" / "example", installed.variables)
        with example.start("up", *ours["worker"]["command"][1:]) as process:
            process.expect("Tidelog is up")
            assert example.run(*shlex.split(token[1])).stdout.startswith("tidelog_")
            enqueued = example.run(*shlex.split(command[1]), "--key", "first")
            assert enqueued.exit_code == 0, enqueued.output
            deadline = time.monotonic() + SECONDS
            while '"Succeeded"' not in (job := example.run("job", "billing/first", "--json").stdout):
                assert time.monotonic() < deadline, job
            assert json.loads(job)["output"] == {"sent": "42", "attempt": 1}
