"""`tidelog sql`."""

import tracemalloc
from io import BytesIO

import pytest

from tidelog.cli import console


def lines(result):
    assert result.exit_code == 0, result.output
    return [line.split() for line in result.stdout.splitlines()]


def test_it_finds_the_embedded_postgres_and_shows_a_job_that_was_just_enqueued(running):
    assert running.run("enqueue", "w", "--queue", "sql", "--key", "a", "--payload", '{"n":1}').exit_code == 0
    query = "-- the newest\nSELECT job_id, payload, terminal_at\nFROM tidelog.jobs WHERE queue = 'sql';\n"
    assert lines(running.run("sql", query)) == [["job_id", "payload", "terminal_at"], ["sql/a", '{"n":1}']]


def test_values_are_written_as_postgres_writes_them(installation):
    values = "100000::numeric, interval '-37ms', 'infinity'::timestamptz, '24:00'::time, row(1.5, ARRAY[2])"
    _, row = lines(installation.run("sql", f"SELECT {values} -- no newline follows"))
    assert row == ["100000", "-00:00:00.037", "infinity", "24:00:00", "(1.5,{2})"]
    assert lines(installation.run("sql", "VALUES (NULL), ('a')")) == [["column1"], [], ["a"]]
    assert lines(installation.run("sql", "SELECT most_common_vals FROM pg_stats"))[0] == ["most_common_vals"]


def test_values_and_column_names_stay_text(installation):
    query = """SELECT 1 AS "[/b]\x1b", E'[b]\\x1b[2J\\n",' AS a, 2 AS a"""
    assert lines(installation.run("sql", query)) == [["[/b]\\x1b", "a", "a"], ["1", '[b]\\x1b[2J\\n",', "2"]]


def test_rows_that_are_too_wide_for_a_table_have_a_line_for_each_value(installation, monkeypatch):
    monkeypatch.setattr(console, "_PIPE_WIDTH", 80)
    query = "SELECT n, repeat('x', 200000) AS long FROM generate_series(1, 2) AS n"
    long = ["long", "x" * 200_000]
    assert lines(installation.run("sql", query)) == [["n", "1"], long, [], ["n", "2"], long, []]


@pytest.mark.parametrize(("count", "remark"), [(0, "no rows"), (1_000, ""), (10**12, "the first 1,000 rows")])
def test_it_says_if_there_are_no_rows_or_more_than_it_prints(installation, count, remark):
    result = installation.run("sql", f"SELECT generate_series(1, {count}) AS n")
    assert lines(result)[1:] == [[str(n)] for n in range(1, min(count, 1_000) + 1)]
    assert remark in result.stderr
    assert bool(result.stderr) == bool(remark)


def test_a_wrong_query_names_its_cause_and_changes_nothing(installation):
    escapes = "SELECT 1) AS q) TO STDOUT; COMMIT; DROP TABLE tidelog.audit; COPY (SELECT * FROM (SELECT 1"
    causes = {
        "SELECT nothing FROM tidelog.jobs": 'column "nothing" does not exist',
        "SELECT $1::int": "no parameter $1",
        "SELECT tidelog.enqueue('w')": "read-only transaction",
        "DROP TABLE tidelog.audit": "runs a single SELECT",
        "": "runs a single SELECT",
        "SELECT '\udcff'": "not valid UTF-8",
        "COMMIT; DROP TABLE tidelog.audit": "multiple commands",
        escapes: "syntax error",
    }
    for query, cause in causes.items():
        result = installation.run("sql", query)
        assert (result.exit_code, cause in result.stderr) == (2, True), result.output
    assert lines(installation.run("sql", "SELECT count(*) FROM tidelog.audit")) == [["count"], ["0"]]


def test_a_large_result_is_not_held_in_memory(installation, monkeypatch):
    lines(installation.run("sql", "SELECT 1"))  # imports what the command needs
    lengths = []
    monkeypatch.setattr("tidelog.cli.sql.print_line", lambda line: lengths.append(len(line)))
    tracemalloc.start()
    try:
        lines(installation.run("sql", "SELECT repeat('x', 30000) FROM generate_series(1, 1000)"))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 30_000_000 < sum(lengths)


@pytest.mark.parametrize("room", [None, 0, 1_001])
def test_a_query_needs_no_room_on_disk(installation, monkeypatch, room):
    class Small(BytesIO):
        def __init__(self, **_):
            if room is None:
                raise FileNotFoundError

        def write(self, data):
            if self.tell() == room:
                raise OSError("no space left")
            return super().write(data[: room - self.tell()])

    monkeypatch.setattr("tidelog_projections.read.adhoc.TemporaryFile", Small)
    result = installation.run("sql", "SELECT repeat('é', 20000) AS a FROM generate_series(1, 20)")
    assert lines(result) == [["a", "é" * 20_000], []] * 20
