"""The rights in docs/security.md allow what the page says, and the page has a row for each of them."""

import asyncio
import json
import re
from pathlib import Path
from uuid import uuid4

import asyncpg
import pytest
from tests.cli.running import Installation
from tests.docs.blocks import ROOT
from tests.providers.waiting import until

from tidelog import App, Retry, StrictContext
from tidelog.encryption import Encryption, Keys
from tidelog.log.topics import Topics
from tidelog.monitor.security.access import Scope
from tidelog.testing import Harness
from tidelog_events.commands import Claim, Report, Success

KEYS = Keys({"only": bytes(range(32))}, current="only")


def rights(heading: str) -> set[str]:
    """The names in the first column of the table under a heading."""
    page = (ROOT / "docs/security.md").read_text(encoding="utf-8")
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return set(re.findall(r"`(.+?)`", " ".join(re.findall(r"^\|([^|]*)", section, re.MULTILINE))))


def test_every_topic_and_every_scope_has_a_row() -> None:
    assert {spec.name.partition(".")[2] for spec in Topics().specs()} <= rights("Kafka")
    assert set(Scope) == rights("The monitor")


async def test_a_writer_of_commands_reads_payloads_forges_outputs_and_names_any_actor() -> None:
    async with Harness(App()) as h:
        job_id = await h.enqueue("refund", {"iban": "DE02"}, queue="billing")
        [grant] = (await h.execute(Claim(worker_id="stranger", queue="billing"))).jobs
        assert json.loads(bytes(grant.payload)) == {"iban": "DE02"}
        await h.execute(Report(worker_id="stranger", outcomes=[Success(job_id=job_id, attempt=1)]))
        h.assert_state(job_id, "Succeeded")

        other = await h.enqueue("refund", queue="billing")
        await h.cancel(other, actor="ann (web)")
        assert h.job(other).terminal_cause == "ann (web)"


async def test_encryption_hides_values_but_no_names() -> None:
    app = App(encryption=Encryption(KEYS))

    @app.job("export", retry=Retry(max_attempts=1))
    async def export(ctx: StrictContext, email: str) -> None:
        await ctx.step("open-step", lambda: "hidden-step")
        raise PermissionError(email)

    async with Harness(app) as h:
        names = {name: f"open-{name}" for name in ("key", "unique_key", "order_key", "data_key")}
        await h.enqueue(export.job("hidden-payload"), tags=["open-tag"], actor="open-actor", **names)
        await h.run_due()
        log = b"\n".join(h.script()).decode() + repr(h.transitions())
    assert "hidden-" not in log
    for text in (*names.values(), "open-tag", "open-actor", "open-step", "PermissionError"):
        assert text in log


SHOP = """\
from tidelog import App
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({"only": bytes(range(32))}, current="only")))


@app.job("refund")
def refund(amount: int = 42) -> None:
    print(f"refunded {amount}", flush=True)
"""


@pytest.mark.long
async def test_a_role_that_may_only_enqueue_runs_and_replaces_jobs_without_the_key(
    postgres_dsn: str, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    installation = Installation(tmp_path, {"TIDELOG_POSTGRES": postgres_dsn, "TIDELOG_PARTITIONS": "1"})
    role = f"web_{uuid4().hex}"
    with installation.start("up", "shop:app", "--no-monitor", "--metrics", "off") as process:
        process.expect("Tidelog is up")
        sql = await asyncpg.connect(postgres_dsn)
        await sql.execute(f"CREATE ROLE {role}; GRANT USAGE ON SCHEMA tidelog TO {role}")
        try:
            await sql.execute(
                f"GRANT EXECUTE ON FUNCTION tidelog.enqueue TO {role};"
                "SELECT tidelog.enqueue('audit', key => 'theirs', unique_key => 'u',"
                " due_time => '2100-01-01')"
            )
            await until(lambda: sql.fetchval("SELECT count(*) FROM tidelog.job_types"))
            await sql.execute(f"SET ROLE {role}")
            for table in ("tidelog.jobs", "tidelog.data_keys", "tidelog_log.records"):
                with pytest.raises(asyncpg.InsufficientPrivilegeError):
                    await sql.execute(f"TABLE {table}")
            with pytest.raises(asyncpg.PostgresError, match="encrypted"):
                await sql.execute("""SELECT tidelog.enqueue('refund', '{"amount": 7}')""")
            await sql.execute(
                """SELECT tidelog.enqueue('refund', key => 'mine', unique_key => 'u',
                on_conflict => 'Replace', actor => 'ann (web)'); RESET ROLE"""
            )
            query = """SELECT j.job_id, j.state, t.actor, pg_sleep(0.05) FROM tidelog.jobs j
                JOIN tidelog.job_transitions t USING (job_id) WHERE t.ordinal = 0 ORDER BY 1"""
            expected = [("default/mine", "Succeeded", "ann (web)"), ("default/theirs", "Cancelled", None)]
            async with asyncio.timeout(30):
                while [tuple(row)[:3] for row in await sql.fetch(query)] != expected:
                    continue
        finally:
            await sql.execute(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")
            await sql.close()
