"""The configuration of docs/production.md runs a job, and its table of retentions agrees with the code."""

import re
from pathlib import Path

import httpx
import pytest
from tests.docs.blocks import ROOT, blocks_of
from tests.docs.page import Page
from tests.providers.waiting import wait_until

from tidelog import Settings
from tidelog.log.port import Cleanup
from tidelog.log.topics import Topics
from tidelog_events.instants import SECOND
from tidelog_projections.housekeeping import _KEPT

PRODUCTION = ROOT / "docs" / "production.md"
ADDRESS = "postgresql://shop:secret@db.example/shop"
UNITS = {"hour": 3_600, "day": 86_400}


def status_for_a_visitor(port: int) -> int | None:
    """What a local user gets who has not signed in. None until the dashboard listens."""
    try:
        return httpx.get(f"http://127.0.0.1:{port}/api/v1/jobs", trust_env=False, timeout=60).status_code
    except httpx.ConnectError:
        return None


def test_the_configuration_runs_a_job(
    postgres_dsn: str, free_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, application, up, *others = blocks_of(PRODUCTION)
    words = {"$ tidelog up shop:app": f"$ tidelog up shop:app --port {free_port}"}
    with Page(tmp_path, postgres_dsn, monkeypatch, words=words) as page:
        page.run(application)
        page.run(settings)  # This only checks the file, and then puts the defaults back.
        assert ADDRESS in settings.source
        (tmp_path / settings.title).write_text(settings.source.replace(ADDRESS, postgres_dsn))
        page.run(up)

        from shop import app, send_invoice

        client = app.sync_client()
        job = client.wait(client.enqueue(send_invoice.job(42)), timeout=60)
        assert (job.state, job.output_value) == ("Succeeded", "sent invoice 42")
        wait_until(lambda: status_for_a_visitor(free_port))
        assert status_for_a_visitor(free_port) == 401

        for block in others:
            page.run(block)
        page.end()


def test_the_table_of_retentions_has_the_defaults_of_the_code() -> None:
    section = PRODUCTION.read_text(encoding="utf-8").partition("\n## Retention\n")[2].partition("\n## ")[0]
    shown: dict[str, float | None] = {}
    for what, time, setting in re.findall(r"^\| (.+) \| (\d+ \w+|forever) \|(.*)\|$", section, re.MULTILINE):
        number, _, unit = time.partition(" ")
        for name in re.findall(r"`(.+?)`", what + setting) or [what]:
            shown[name] = int(number) * UNITS[unit.removesuffix("s")] if unit else None

    settings = {
        name: field.default
        for name, field in Settings.model_fields.items()
        if "retention" in name or name in {"remember", "large_values_grace"}
    }
    topics = {
        topic.name.removeprefix("tidelog."): topic.retention_seconds
        for topic in Topics().specs()
        if topic.cleanup is Cleanup.DELETE
    }
    rows = {
        "idempotency_keys": "Idempotency-Key",
        "worker_shares": "an idle worker in the dashboard",
        "roster": "an idle worker in the dashboard",
        "failure_groups": "an empty failure group",
        "queue_activity": "the statistics of queues",
    }
    tables = {rows[delete.split()[2]]: kept / SECOND for delete, kept in _KEPT.items()}
    forever = {"the audit and the [archive](how-to/history.md#keep-jobs-longer)": None}
    assert shown == settings | topics | tables | forever
