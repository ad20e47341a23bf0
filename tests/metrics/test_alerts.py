"""When the rules of `deploy/alerts.yml` fire, according to promtool."""

import json

import pytest
from tests.metrics.test_definitions import DEPLOY
from tests.providers.packages import run


@pytest.fixture
def check(promtool, tmp_path):
    """Takes series with a value for each minute, and the labels of the alerts that fire at some minutes."""

    def check(alert: str, series: dict[str, str], firing: dict[int, list[str]]) -> None:
        query = f'count by (observer) (ALERTS{{alertname="{alert}", alertstate="firing"}})'
        test = {
            "interval": "1m",
            "input_series": [
                {"series": name if name.startswith("process_") else f"tidelog_{name}", "values": each}
                for name, each in series.items()
            ],
            "promql_expr_test": [
                {
                    "expr": query,
                    "eval_time": f"{minute}m",
                    "exp_samples": [{"labels": labels, "value": 1} for labels in alerts],
                }
                for minute, alerts in firing.items()
            ],
        }
        file = tmp_path / "tests.yml"
        file.write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yml")], "tests": [test]}))
        run([promtool, "test", "rules", str(file)], seconds=60)

    return check


def test_one_dead_observer_among_several_raises_an_alert(check) -> None:
    processes = [
        ("healthy", "1x130"),
        ("healthy", "1x20 stale"),
        ("deployed", "1x20 stale"),
        ("deployed", "_x23 1x110"),
        ("source:dead", "1x20 stale"),
        ("crashing", "1x20" + " stale _ _ _ 1" * 22),
        ("repaired", "1x20 stale _x20 1x90"),
    ]
    series = {
        f'observer_running{{observer="{name}", instance="{number}"}}': values
        for number, (name, values) in enumerate(processes)
    }
    down = [f'{{observer="{name}"}}' for name in ("source:dead", "crashing", "repaired")]
    quiet = {minute: [] for minute in range(27)}
    check("TidelogObserverDown", series, quiet | {30: down, 50: down[:2], 120: down[:2]})


@pytest.mark.parametrize(
    ("engines", "fires"),
    [
        pytest.param(["0x20 1x30"], True, id="a reject"),
        pytest.param(["0x19 stale", "_x21 1x30"], True, id="before the first scrape of a new engine"),
        pytest.param(["_x21 7x30"], False, id="a new Prometheus"),
        pytest.param(["7x20 0x30"], False, id="a restart"),
        pytest.param(["7x10 stale _x5 7x30", "0x50"], False, id="failed scrapes"),
    ],
)
def test_only_new_rejects_raise_an_alert(check, engines, fires) -> None:
    series = {f'rejects_total{{instance="{number}"}}': values for number, values in enumerate(engines)}
    check("TidelogCommandsRejected", series, {15: [], 23: ["{}"] * fires, 40: []})


@pytest.mark.parametrize(
    ("name", "fires"), [("reports_stale_total", False), ('transitions_total{type="lease_expired"}', True)]
)
def test_only_expired_leases_raise_the_alert_about_leases(check, name, fires) -> None:
    jobs = dict.fromkeys(("job_run_seconds_count", 'transitions_total{type="leased"}'), "0+17x30")
    check("TidelogStaleReports", jobs | {name: "0+7x30"}, {25: ["{}"] * fires})


@pytest.mark.parametrize(
    ("alert", "name"), [("TidelogTopicFailing", "topic_failing"), ("TidelogSourcePaused", "source_paused")]
)
def test_only_a_lasting_halt_of_a_source_raises_an_alert(check, alert, name) -> None:
    series = {f'{name}{{observer="stuck"}}': "1x40 0x10", f'{name}{{observer="brief"}}': "0x32 1 1 0x15"}
    check(alert, series, {3: [], 35: ['{observer="stuck"}'], 45: []})


def test_waiting_readers_raise_an_alert_within_a_minute(check) -> None:
    check(
        "TidelogHandlersWaitForTables", {"worker_waiting_readers": "0x9 3x9 0x9"}, {9: [], 11: ["{}"], 22: []}
    )


@pytest.mark.parametrize(
    ("failures", "slots", "fires"),
    [
        pytest.param("_x20 5x60", "10x80", True, id="the first five failures"),
        pytest.param("9x20 15x60", "10x80", True, id="further failures"),
        pytest.param("9x20 10x60", "10x80", False, id="one failure"),
        pytest.param("_x20 900x60", "_x20 10x60", False, id="a new Prometheus"),
        pytest.param("900x20 1x60", "10x80", False, id="a restart"),
    ],
)
def test_only_several_new_failures_of_steps_raise_an_alert(check, failures, slots, fires) -> None:
    series = {'step_failures_total{wire_name="ship"}': failures, "worker_slots": slots}
    check("TidelogStepsFail", series, {18: [], 25: ["{}"] * fires, 45: []})


@pytest.mark.parametrize(
    ("gibibytes", "fires"),
    [([1.4], False), ([1.6], True), ([0.9, 0.9], True), ([0.9, 0.9, 0.9], False), ([1.6, 0.1, 0.1], True)],
)
def test_an_alert_comes_before_an_engine_or_its_successor_is_full(check, gibibytes, fires) -> None:
    series = {'process_resident_memory_bytes{instance="worker"}': f"{2**33}x10"}
    for number, size in enumerate(gibibytes):
        series[f'process_resident_memory_bytes{{instance="{number}"}}'] = f"{size * 2**30}x10"
        series[f'engine_jobs{{instance="{number}"}}'] = "1x10"
    check("TidelogEngineMemoryHigh", series, {5: ["{}"] * fires})


@pytest.mark.parametrize(("free", "fires"), [(3.0, False), (1.4, True)])
def test_an_alert_comes_before_the_copies_of_an_engine_give_way(check, free, fires) -> None:
    series = {"engine_disk_free_bytes": f"{free * 2**30}x10", "engine_disk_size_bytes": f"{10 * 2**30}x10"}
    check("TidelogEngineDiskLow", series, {8: ["{}"] * fires})


@pytest.mark.parametrize(
    ("megabytes", "started", "fires"), [(10, -3_600, False), (300, -3_600, True), (300, 0, False)]
)
def test_an_alert_comes_early_if_a_backlog_fills_the_disk_fast(check, megabytes, started, fires) -> None:
    series = {"engine_disk_free_bytes": f"5e9-{megabytes}e6x10", "engine_disk_size_bytes": "1e10x10"}
    series["process_start_time_seconds"] = f"{started}x10"
    check("TidelogEngineDiskLow", series, {5: ["{}"] * fires})


@pytest.mark.parametrize(
    ("ages", "fires"),
    [
        pytest.param("_x4 20 stale", False, id="a crashed engine"),
        pytest.param("_x4 50+60x5 stale", True, id="a crashed stream processor"),
        pytest.param("_x4 50 stale 10 stale", True, id="a long time between checkpoints"),
    ],
)
def test_only_a_long_transaction_raises_an_alert(check, ages, fires) -> None:
    series = {'open_transaction_seconds{topic="tidelog.commands", partition="0"}': ages}
    check("TidelogTransactionOpen", series, {3: [], 8: ["{}"] * fires, 20: []})


def test_a_missing_standby_raises_an_alert_only_if_it_outlasts_a_rollout(check) -> None:
    series = {"engine_partitions_without_standby": "1x20 0x9 1x70"}
    check("TidelogPartitionWithoutStandby", series, {20: [], 80: [], 95: ["{}"]})


@pytest.mark.parametrize(
    ("seconds", "fires"),
    [
        pytest.param("0 2 0 4 2 0 2 0x12", False, id="a busy engine"),
        pytest.param("0x3 25 0x15", False, id="a burst"),
        pytest.param("0x2 40+50x4 0x12", True, id="an import"),
        pytest.param("0x2 40 90 stale 190 240 0x12", True, id="a scrape without a value"),
    ],
)
def test_only_an_engine_that_is_far_behind_raises_an_alert(check, seconds, fires) -> None:
    series = {'engine_behind_seconds{instance="0"}': "0x20", 'engine_behind_seconds{instance="1"}': seconds}
    check("TidelogEngineBehind", series, {2: [], 5: ["{}"] * fires, 12: []})
