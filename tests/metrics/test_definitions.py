"""Dashboard, alerts and autoscaler in `deploy` use metrics and labels that exist."""

import json
import re
from itertools import chain
from pathlib import Path

import pytest
from tests.providers.packages import run

from tidelog.metrics.definitions import DEFINITIONS
from tidelog_events.states import JobState
from tidelog_events.transitions import TRANSITION_CLASSES

DEPLOY = Path(__file__).parents[2] / "deploy"
LABELS = {definition.name: definition.labels for definition in DEFINITIONS}
VALUES: dict[str, set[str]] = {"state": set(JobState), "type": {cls.TYPE for cls in TRANSITION_CLASSES}}


@pytest.mark.parametrize("name", ["grafana.json", "alerts.yml", "keda.yaml"])
def test_files_for_operators_use_existing_metrics(name: str) -> None:
    text = (DEPLOY / name).read_text(encoding="utf-8").replace("\\", "")
    used = re.findall(
        r"\b((?:tidelog|messaging_client)_[a-z_]+?)(?:_bucket|_count|_sum)?\b(?:\{(.*?)\})?", text
    )
    assert used
    for metric, selectors in used:
        assert metric in LABELS, f"{name} uses {metric}, which does not exist"
        for label, chosen in re.findall(r'(\w+)=~?"(.*?)"', selectors):
            assert label in LABELS[metric], f"{metric} has no label {label}"
            assert label not in VALUES or VALUES[label] >= set(chosen.split("|"))
    grouped = set(chain(*(names.split(", ") for names in re.findall(r" by \((.*?)\)", text))))
    assert grouped <= {"le", *chain(*LABELS.values())}


def test_only_new_failures_raise_an_alert(promtool, tmp_path: Path) -> None:

    def jobs(queue: str, values: str) -> dict[str, str]:
        return {"series": f'tidelog_queue_jobs{{queue="{queue}", state="DeadLettered"}}', "values": values}

    # A value for each minute. The engine is first seen after five minutes, with jobs that failed long ago.
    series = [
        {"series": "tidelog_partitions", "values": "_x4 12x40"},
        jobs("old", "_x4 7x40"),
        jobs("more", "_x4 7x15 8x25"),
        jobs("first", "_x20 1x24"),
    ]
    alerts = [
        {
            "eval_time": f"{minute}m",
            "alertname": "TidelogJobsFailed",
            "exp_alerts": [
                {
                    "exp_labels": {"queue": queue, "severity": "warning"},
                    "exp_annotations": {
                        "summary": f"Jobs of {queue} were dead-lettered or quarantined",
                        "description": f"Run `tidelog jobs --state DeadLettered --queue {queue}`.",
                        "runbook": "docs/runbooks/dead-letters.md",
                    },
                }
                for queue in queues
            ],
        }
        for minute, queues in ((8, ()), (15, ()), (24, ("first", "more")), (40, ()))
    ]
    tests = {
        "rule_files": [str(DEPLOY / "alerts.yml")],
        "evaluation_interval": "1m",
        "tests": [{"interval": "1m", "input_series": series, "alert_rule_test": alerts}],
    }
    file = tmp_path / "tests.yml"
    file.write_text(json.dumps(tests), encoding="utf-8")
    run([promtool, "test", "rules", str(file)], seconds=60)
