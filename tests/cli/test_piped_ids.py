"""Ids on standard input, as scripts, spreadsheets, psql and PowerShell write them."""

from __future__ import annotations

import subprocess

import pytest
from tests.cli.running import Installation
from tests.providers.programs import program

from tidelog.cli import bulk_commands
from tidelog.client.lists.bulk_actions import BulkResult

IDS = ["mail/1", "-.-/a:b@c+d=e-..."]
A, B = IDS
PLAIN = ["mail/1", "mail/22"]
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"]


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
        (f"{A} {B}\t{A}\xa0{B}\r\r\n\n", IDS),
        (f'"{A}"\r\n""\r\n"{B} "', IDS),
        (f"'{A}'\r'{B}'\r", IDS),
        (f"Job ID,,\r\n{A},,\r\n,,\r\n{B},,\r\n", IDS),
        (f"{A}\r\n\ufeff{B}\r\n", IDS),
        (f'#TYPE Selected.System.Data.DataRow\r\n"JobId"\r\n"{A}"\r\n"{B}"\r\n', IDS),
        ("\r\nid     \r\n--     \r\nmail/1 \r\nmail/22\r\n\r\n\r\n", PLAIN),
        (" parent_id \n-----------\n mail/1\n \n mail/22\n(3 Zeilen)\n\n", PLAIN),
        (" job_id \n--------\n(0 rows)\n\n", []),
        ("queue/key\nmail/1", ["queue/key", "mail/1"]),
    ],
)
def test_one_column_is_read_in_every_encoding(pipe, text, expected):
    for encoding in ENCODINGS:
        mark = "\ufeff" if encoding == "utf-16-be" else ""
        result, changed = pipe(f"{mark}{text}".encode(encoding))
        assert (result.exit_code, changed) == (0, expected), result.output


@pytest.mark.parametrize("command", ["cancel", "rerun"])
@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"42\nmail/1\n", "line 1 of standard input, job_id '42' must have the form"),
        (b"mail/1\n\nmail/2,mail/3\n", "line 3 "),
        (b"job_id\tparent_id\nmail/1\tmail/2\n", "one column"),
        (b"job_id\nmail/1\tmail/2\n", "one column"),
        (b'"mail/1"\t"mail/2"\n', "one column"),
        (b'"mail/1 mail/2"\n', "one column"),
        (b'"mail/""1"""\n', "one column"),
        (b'"mail/1\n', "one column"),
        (b" job_id | parent\n--------+-------\n mail/1 | mail/2\n(1 row)\n", "one column"),
        (b"mail/1\n---\nmail/2\n", "line 2 "),
        (b"mail/1\n(1 row)\nmail/2\n", "line 2 "),
        (b"job_id\n------\nmail/1\nmail/invoice-of-a...\n", "cut off 'mail/invoice-of-a...'"),
        (b"mail/\x1b[31m\n", r"'mail/\x1b[31m'"),
        ("mail/1\n".encode("utf-16-le"), "Save the ids as text or CSV in UTF-8"),
        ("mail/1\n".encode("utf-16")[:-1], "Save the ids as text or CSV in UTF-8"),
        (b"PK\x03\x04\x14\x00\xe4", "Save the ids as text or CSV in UTF-8"),
    ],
)
def test_anything_else_is_refused_with_a_remedy(pipe, command, content, said):
    result, changed = pipe(content, command)
    assert (result.exit_code, result.stdout, changed) == (1, "Invalid\n", [])
    assert said in result.stderr
    assert "No job was touched" in result.stderr


def test_the_formats_of_psql_are_read(pipe, postgres_server):
    query = "SELECT unnest(ARRAY['mail/1', NULL, 'mail/22']) AS job_id"
    for arguments in (
        ["--command", query],
        ["--command", query, "--tuples-only"],
        ["--command", query, "--no-align"],
        ["--command", query, "--csv"],
        ["--command", f"COPY ({query}) TO STDOUT (FORMAT csv, HEADER, FORCE_QUOTE *)"],
    ):
        printed = subprocess.check_output([program("psql"), "--no-psqlrc", *arguments, postgres_server])
        assert pipe(printed)[1] == PLAIN, printed


def test_jobs_are_cancelled_and_rerun_from_a_file_of_powershell(running):
    running.enqueue("later", "piped/1")
    saved = '"job_id"\r\n"piped/1"\r\n'.encode("utf-16")
    assert running.run("cancel", "-", typed=saved + "oops".encode("utf-16-le")).exit_code == 1
    assert running.run("cancel", "-", typed=saved).stdout == "1 cancelled, 0 had changed, 0 refused\n"
    assert running.run("rerun", "-", typed=saved).stdout == "1 rerun, 0 had changed, 0 refused\n"
