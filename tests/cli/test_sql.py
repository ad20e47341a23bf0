"""`tidelog sql`."""

from __future__ import annotations

import pytest


def lines(result):
    assert result.exit_code == 0, result.output
    return [line.split() for line in result.stdout.splitlines()]


def test_it_finds_the_embedded_postgres_and_shows_a_job_that_was_just_enqueued(running):
    assert running.run("enqueue", "w", "--queue", "sql", "--key", "a", "--payload", '{"n":1}').exit_code == 0
    query = "SELECT job_id, payload, terminal_at FROM tidelog.jobs WHERE queue = 'sql'; -- the newest"
    assert lines(running.run("sql", query)) == [["job_id", "payload", "terminal_at"], ["sql/a", '{"n":1}']]


def test_values_and_column_names_stay_text(installation):
    query = """SELECT timestamptz '2027-01-31 09:00+01' AS "[/b]\x1b", E'[b]\\x1b[2J' AS a, 2 AS a"""
    assert lines(installation.run("sql", query)) == [
        ["[/b]\\x1b", "a", "a"],
        ["2027-01-31", "08:00:00+00:00", "[b]\\x1b[2J", "2"],
    ]


@pytest.mark.parametrize(("count", "remark"), [(0, "no rows"), (1_000, ""), (10**12, "the first 1,000 rows")])
def test_it_says_if_there_are_no_rows_or_more_than_it_prints(installation, count, remark):
    result = installation.run("sql", f"SELECT generate_series(1, {count}) AS n")
    assert lines(result)[1:] == [[str(n)] for n in range(1, min(count, 1_000) + 1)]
    assert remark in result.stderr
    assert bool(result.stderr) == bool(remark)


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("SELECT nothing FROM tidelog.jobs", 'column "nothing" does not exist'),
        ("DROP TABLE tidelog.audit", "read-only transaction"),
        ("COMMIT; DROP TABLE tidelog.audit", "multiple commands"),
    ],
)
def test_a_wrong_query_names_its_cause_and_changes_nothing(installation, query, cause):
    result = installation.run("sql", query)
    assert (result.exit_code, cause in result.stderr) == (2, True), result.output
    assert lines(installation.run("sql", "SELECT count(*) FROM tidelog.audit")) == [["count"], ["0"]]
