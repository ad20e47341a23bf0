"""`why`, `doctor` and the dashboard give the same reason for a job that waits."""

import re

import pytest
from tests.monitor.test_any_job import browse
from tests.projections.story import Story, batch_of

from tidelog.admin.doctor.findings import Health
from tidelog.admin.doctor.queues import judge_queues
from tidelog.explain.why.reasons import EngineState, Evidence, explain
from tidelog.monitor.app import Access, monitor_app
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import inspect

FREE, BUSY = 2, 1
"""The slots of a worker that runs one job."""
HOURLY = {"limit": 1, "window_seconds": 3_600}


@pytest.fixture
def installed_schemas() -> list[str]:
    return ["tables"]


@pytest.mark.parametrize(
    ("command", "fields", "slots", "code", "headline", "advice"),
    [
        ("set_key_limit", {"limit": 1}, FREE, "key_limit_reached", "key is at its limit", "N --per-key"),
        ("set_key_limit", {"limit": 1}, BUSY, "key_limit_reached", "key is at its limit", "N --per-key"),
        ("set_concurrency_limit", {"limit": 1}, BUSY, "limit_reached", "queue is at its limit", "mail N`"),
        ("set_rate_limit", HOURLY, FREE, "rate_limited", "queue has a rate limit", "N/min`"),
        ("set_key_rate_limit", HOURLY, FREE, "key_rate_limited", "key has a rate limit", "N/min --per-key"),
        ("pause_job", {}, BUSY, "job_paused", "job is paused", None),
        ("set_key_limit", {"limit": 2}, FREE, "soon", "free worker", "more workers"),
        ("set_key_limit", {"limit": 2}, BUSY, "workers_busy", "workers are busy", "more workers"),
    ],
)
async def test_more_workers_are_advised_only_if_they_would_help(
    postgres_dsn, tmp_path, monkeypatch, command, fields, slots, code, headline, advice
) -> None:
    story = Story()
    story.state.now = wall_clock() - 600 * SECOND
    for key in ("running", "waiting"):
        story.enqueue(f"mail/{key}", concurrency_key="acme")
    story.claim("mail", slots=slots)
    story.do(
        command, **fields, **({"job_id": "mail/waiting"} if command == "pause_job" else {"queue": "mail"})
    )
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
        diagnostics = await projection.diagnose("mail/waiting")
        roster = await projection.roster()
    now, partition = wall_clock(), diagnostics.job.partition

    about = {"now": now, "job_id": "mail/waiting", "partition": partition, "diagnostics": diagnostics}
    reasons = explain(Evidence(**about, lag=None, engine=EngineState.PRESENT, roster=roster))
    assert reasons[0].code == code
    assert any("more workers" in each.sentence for each in reasons) == (advice == "more workers")

    found = await inspect(postgres_dsn, retry_seconds=1)
    [finding] = judge_queues(found.queues, found.roster, now, late=found.late)
    if advice is None:
        assert finding.health is Health.OK
    else:
        assert advice in finding.advice
        assert ("more workers" in finding.advice) == (advice == "more workers")

    async def without_the_log():
        return roster

    settings = Settings.model_validate({"postgres": postgres_dsn, "monitor_access": f"{tmp_path}/m.toml"})
    monitor = monitor_app(settings, authorize=lambda _: Access.of("ann", "view"))
    async with browse(monitor) as browser:
        monkeypatch.setattr(monitor.state.connections, "roster", without_the_log)
        assert re.search(f"{headline}</td>", (await browser.get("/upcoming")).text)
