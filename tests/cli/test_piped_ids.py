"""Ids on standard input, as scripts, spreadsheets and psql write them."""

import subprocess

import pytest
from tests.cli.running import Installation
from tests.providers.programs import program

from tidelog.cli import bulk_commands
from tidelog.client.lists.bulk_actions import BulkResult

IDS = ["mail/1", "-.-/a:b@c+d=e-..."]
A, B = IDS
PLAIN = ["mail/1", "mail/22"]


@pytest.fixture
def pipe(tmp_path, monkeypatch):
    """Run a command without services. Returns its result, and the ids that it would have changed."""

    def run(content, command="cancel"):
        changed = []

        async def change(_call, job_ids):
            changed.extend(job_ids)
            return BulkResult()

        monkeypatch.setattr(bulk_commands, "_change_named", change)
        return Installation.at(tmp_path).run(command, "-", typed=content), changed

    return run


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{A}\n{B}\n{A}\n", IDS),
        (f"{A} {B}  {A}\r\r\n\n", IDS),
        (f'"{A}"\r\n""\r\n"{B} "', IDS),
        (f"{A}\r{B}\r", IDS),
        (f"Job ID,,\r\n{A},,\r\n,,\r\n{B},,\r\n", IDS),
        (f'"JobId";\r\n"{A}";\r\n"{B}";\r\n', IDS),
        (" mail/1\n \n mail/22\n\n", PLAIN),
        ("job_id\n", []),
        ("", []),
        ("queue/key\nmail/1", ["queue/key", "mail/1"]),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_one_column_is_read(pipe, text, expected, encoding):
    result, changed = pipe(text.encode(encoding))
    assert (result.exit_code, changed) == (0, expected), result.output


def test_one_line_may_be_longer_than_a_field_of_csv(pipe):
    ids = [f"mail/{number:0100}" for number in range(2_000)]
    assert pipe(" ".join(ids).encode())[1] == ids


@pytest.mark.parametrize("command", ["cancel", "rerun"])
@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"42\nmail/1\n", "line 1 of standard input is not one id of the form <queue>/<key>"),
        (b"mail/1\n\nmail/2,mail/3\n", "line 3 of standard input has a second column"),
        (b"mail/1\tmail/2\n", "second column"),
        (b"mail/1;mail/2\n", "second column"),
        (b"mail/1|mail/2\n", "second column"),
        (b" mail/1 | mail/2\n", "second column"),
        (b"mail/1\t\n\tmail/2\n", "line 2 of standard input has a second column"),
        (b"job_id\tparent_id\nmail/1\tmail/2\n", "second column"),
        (b'"mail/1"\t"mail/2"\n', "second column"),
        (b"mail/1  mail/2\nmail/3  mail/4\n", "one column"),
        (b"job_id\nmail/1 mail/2\n", "line 2 "),
        (b'"mail/1\nmail/2"\n', "one column"),
        (b'"mail/""1"""\n', "one column"),
        (b'mail/1\n"mail/2\nmail/3\n', "line 2 of standard input has a misplaced quote"),
        (b" job_id \n--------\n mail/1\n(1 row)\n", "`psql --csv`"),
        (b"job_id\nmail/1\n(1 row)\n", "line 3 "),
        (b"job_id\n------\nmail/1\nmail/invoice-of-a...\n", "line 2 "),
        (b"mail/\x1b[31m\n", "line 1 "),
        (b"PGPASSWORD=hunter2\n", "line 1 "),
        ("mail/1\n".encode("utf-16"), "Save it as UTF-8"),
        ("mail/1\n".encode("utf-16-le"), "Save it as UTF-8"),
        (b"PK\x03\x04\x14\x00\xe4", "Save it as UTF-8"),
    ],
)
def test_anything_else_is_refused_with_a_remedy(pipe, command, content, said):
    result, changed = pipe(content, command)
    assert (result.exit_code, result.stdout, changed) == (1, "Invalid\n", [])
    assert said in result.stderr
    assert "No job was touched" in result.stderr
    assert "hunter2" not in result.stderr


def test_the_formats_of_psql_are_read(pipe, postgres_server):
    query = "SELECT unnest(ARRAY['mail/1', NULL, 'mail/22']) AS job_id"
    for arguments in (
        ["--command", query, "--tuples-only"],
        ["--command", query, "--tuples-only", "--no-align"],
        ["--command", query, "--csv"],
        ["--command", f"COPY ({query}) TO STDOUT (FORMAT csv, HEADER, FORCE_QUOTE *)"],
    ):
        printed = subprocess.check_output([program("psql"), "--no-psqlrc", *arguments, postgres_server])
        assert pipe(printed)[1] == PLAIN, printed


def test_jobs_are_cancelled_and_rerun_by_the_ids_that_commands_print(running):
    running.enqueue("later", "piped/1")
    query = "SELECT {} FROM tidelog.jobs WHERE queue = 'piped'"
    two_columns = running.run("sql", "--plain", query.format("job_id, job_id AS parent")).stdout
    assert running.run("cancel", "-", typed=two_columns).exit_code == 1
    saved = running.run("sql", "--plain", query.format("job_id")).stdout
    assert running.run("cancel", "-", typed=saved).stdout == "1 cancelled, 0 had changed, 0 refused\n"
    assert running.run("rerun", "-", typed=saved).stdout == "1 rerun, 0 had changed, 0 refused\n"
