"""`--metrics`: what Prometheus reads from a process."""

import urllib.request
from collections import Counter

import psycopg
from prometheus_client.parser import text_string_to_metric_families
from tests.cli.running import Installation
from tests.providers.ports import free_ports
from tests.providers.waiting import wait_until

from tidelog.cli.exits import ExitCode


def read(port: int) -> Counter[str]:
    """The sum of each metric over all its labels. Empty until the process serves them."""
    found: Counter[str] = Counter()
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            text = response.read().decode()
    except OSError:
        return found
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            found[sample.name.removeprefix("tidelog_")] += sample.value  # type: ignore[assignment]
    return found


def projected_events(installation: Installation) -> int:
    """Three for each job, and some about the workers."""
    with psycopg.connect(installation.variables["TIDELOG_POSTGRES"]) as connection:
        return connection.execute("SELECT sum(sequence + 1) FROM tidelog.projection_position").fetchone()[0]


def test_each_process_serves_the_metrics_of_its_roles(installation: Installation) -> None:
    up, workers = free_ports(2)
    serving = ("worker", "shop:app", "--queues", "watched,naps", "--processes", "2")
    with (
        installation.start("up", "shop:app", "--queues", "none", "--metrics", str(up), "--no-monitor"),
        installation.start(*serving, "--metrics", f"localhost:{workers}") as parent,
    ):
        wait_until(lambda: read(workers)["worker_slots"] == 20)
        for number in range(3):
            installation.enqueue("greet", f"watched/{number}", {"name": "ann"})
        wait_until(lambda: read(up)["observer_deliveries_total"] == 3)
        wait_until(lambda: read(up)["projection_events_total"] == projected_events(installation) > 9)
        wait_until(lambda: read(workers)["job_run_seconds_count"] == 3)
        assert read(up)["observer_running"] == 2
        assert read(workers)["messaging_client_consumed_messages_total"] == 3
        assert (read(up)["engine_partitions"], read(up)["job_wait_seconds_count"]) == (3, 3)
        backlogs = ("engine_commands_behind", "engine_behind_seconds", "projection_behind_events")
        wait_until(lambda: [read(up).get(name) for name in backlogs] == [0, 0, 0])

        # The totals of a process that dies are kept. What it had at the moment is not.
        installation.enqueue("exit", "naps/exit")
        parent.expect("Restarting it")
        wait_until(lambda: read(workers)["worker_slots"] == 20)
        assert read(workers)["worker_running_jobs"] == 0
        assert read(workers)["job_run_seconds_count"] == 3


def test_an_address_that_cannot_be_used_is_an_error(installation: Installation) -> None:
    for address, reason in (("nowhere", "write [HOST:]PORT"), ("203.0.113.1:1", "Choose another address")):
        result = installation.run("engine", "--metrics", address)
        assert result.exit_code == ExitCode.USAGE
        assert reason in result.stderr
