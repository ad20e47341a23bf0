"""Within `atomic`, a step that only reads survives a rollback, and a step that may have written does not."""

import json

from tests.django_app.projects import Project

READS = [
    "SELECT group_concat(name, '; ') FROM guests",
    "SELECT 'it''s; put into words' FROM guests",
    r"SELECT name FROM guests WHERE name ~ '\d; \\' OR name = 'a; b'",
    "SELECT name FROM guests WHERE note = 'see shop.total(1)'",
    'SELECT count(*) AS "turned into ""guests""; all" FROM "shop"."guests"',
    "SELECT count(*) AS `turned into guests` FROM `guests`",
    "SELECT sum(total) -- takes refunds into account\nFROM orders",
    "SELECT sum(total) /* it's net;\n see shop.total() */ FROM orders; -- done",
    "-- the guests\r\nSELECT count(*) FROM guests",
    r"""SELECT count(*) FILTER (WHERE "name" LIKE %s ESCAPE '\') FROM "guests" """,
    "SELECT (data #> '{a}')[1] FROM guests",
]
WRITES = [
    "SELECT 'a' INTO copy FROM guests",
    "SELECT * INTO/**/copy FROM guests",
    "SELECT 'it''s' FROM guests; DELETE FROM guests WHERE name = 'a'",
    "SELECT '--', '/*' FROM guests; DELETE FROM guests /* all */",
    "SELECT 1 -- it's one\n; DELETE FROM guests -- that's all",
    "SELECT 1 -- one\r; DELETE FROM guests",
    """SELECT 1 AS "it's"; DELETE FROM guests WHERE name = 'a'""",
    "SELECT 1 AS `it's`; DELETE FROM guests WHERE name = 'a'",
    "SELECT 1 AS [it's]; DELETE FROM guests WHERE name = 'a'",
    r"SELECT '\'; DELETE FROM guests WHERE name = 'a'",
    r"SELECT E'\''; DELETE FROM guests WHERE name = 'a'",
    r'SELECT "\""; DELETE FROM guests WHERE name = "a"',
    "SELECT $$'$$; DELETE FROM guests WHERE name = 'a'",
    "SELECT $tag$ -- $tag$; DELETE FROM guests",
    "SELECT q'!it's!' INTO copy FROM guests WHERE name = 'a'",
    "SELECT 1 /* /* */ ' */; DELETE FROM guests WHERE name = 'a'",
    "SELECT 1 /*! INTO @one */ FROM guests",
    "SELECT 1 /*M! INTO @one */ FROM guests",
    "SELECT 1 # it's one\n; DELETE FROM guests WHERE name = 'a'",
    "SELECT 1--1; DELETE FROM guests",
    'SELECT "shop"."refund"(id) FROM orders',
    "SELECT notify('a mail from us')",
    "SELECT refund(1) -- from orders",
    "/* SELECT */ DELETE FROM guests",
]
LONG = [f"SELECT 1 {part * 200_000}; TRUNCATE t" for part in ("'", "/* ", "-- \n", "-", "$a", "'\\", "a.")]
"""These would take hours if the time were quadratic."""

SCRIPT = """
import json
from pathlib import Path

from django.db import connection, transaction
from tidelog import App, JobContext
from tidelog.testing import SyncHarness

app, statements = App(), json.loads(Path("statements.json").read_text())

def execute(sql):
    # The statements are in several dialects, so none reaches the database.
    with connection.execute_wrapper(lambda *_: None), connection.cursor() as cursor:
        cursor.execute(sql)

@app.job("roll-back")
def roll_back(ctx: JobContext) -> None:
    for number, sql in enumerate(statements):
        with transaction.atomic():
            ctx.step_blocking(str(number), execute, sql)
            transaction.set_rollback(True)

with SyncHarness(app) as h:
    job_id = h.enqueue(roll_back.job())
    h.run_until_idle()
    h.assert_state(job_id, "Succeeded")
    Path("kept.json").write_text(json.dumps([statements[int(step.name)][:200] for step in h.steps(job_id)]))
"""


def test_quoted_text_and_comments_neither_make_nor_hide_a_write(tmp_path):
    project = Project.shop(tmp_path, DEBUG=False)
    project.write("statements.json", json.dumps([*READS, *WRITES, *LONG]))
    project.write("check.py", SCRIPT)
    project.run("python manage.py shell -c 'import check'")
    assert json.loads((project.folder / "kept.json").read_text()) == READS
