"""The reference of metrics, from their definitions."""

from typing import Final

from tidelog.metrics.definitions import DEFINITIONS

_HEAD: Final = """\
# Metrics

Each process of Tidelog serves its own metrics to Prometheus: see
[Metrics and traces](../how-to/metrics-and-traces.md). This page is generated.

| metric | type | labels | meaning |
|---|---|---|---|
"""


def metrics_page() -> str:
    """Return a row for each metric."""
    rows = [
        f"| `{each.name}` | {each.kind} | {', '.join(map('`{}`'.format, each.labels))} | {each.meaning} |"
        for each in DEFINITIONS
    ]
    return _HEAD + "\n".join(rows) + "\n"
