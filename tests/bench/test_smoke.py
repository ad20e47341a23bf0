"""The bench runs. Its results are not checked."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.providers.kafka import ADDRESS_VARIABLE, GivenBroker
from tests.providers.kafka_broker import Broker


def output_of(*arguments: str) -> str:
    command = [sys.executable, "-m", *arguments]
    result = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=280
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.long
def test_results_on_kafka(tmp_path: Path, kafka: Broker | GivenBroker) -> None:
    file = tmp_path / "results.json"
    options = ["--log=kafka", "--only=core", "--only=drain", "--only=topics", "--jobs=50", f"--json={file}"]
    result = subprocess.run(
        [sys.executable, "-m", "bench", *options, "--only=floor", "--delay=1"],
        cwd=Path(__file__).parents[2],
        env={**os.environ, ADDRESS_VARIABLE: kafka.address},
        capture_output=True,
        text=True,
        timeout=280,
    )

    assert result.returncode == 0, result.stderr
    assert "no-op drain" in result.stdout
    assert "1 ms added" in result.stdout
    assert "replication factor 1, each write is flushed" in result.stdout
    readings = json.loads(file.read_text())["readings"]
    assert {reading["measure"] for reading in readings} == {"core", "drain", "topics", "floor"}


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
def test_an_old_installation_beside_a_new_one() -> None:
    assert output_of("bench.aging", "--jobs=100", "--rounds=1").count(" ms, ") == 6


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
def test_a_takeover_of_waiting_jobs_is_timed_until_the_new_engine_replies() -> None:
    assert ": 0.0 s" not in output_of("bench.waiting", "--jobs=10000")


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
def test_usage_is_measured() -> None:
    assert "Postgres: " in output_of("bench.usage", "projector", "HEAD", "--jobs=5000", "--rounds=1")
    assert output_of("bench.usage", "month", "--tenants=5", "--rounds=1").count(": 5 rows") == 3


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
def test_the_connections_of_each_role_are_counted() -> None:
    assert output_of("bench.connections", "--jobs=100").count("monitor: ") == 2
