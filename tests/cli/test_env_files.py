"""`--env-file`: references, and lines that cannot be read."""

import os

import pytest
from dotenv import load_dotenv
from typer.testing import CliRunner

from tidelog.cli.commands import app


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Run a command with these files and variables. Returns its exit code, messages and environment."""
    monkeypatch.chdir(tmp_path)

    def run(*files, **variables):
        monkeypatch.setattr(os, "environ", variables)
        arguments = ["replay", "-"]
        for number, text in enumerate(files):
            (tmp_path / f"{number}.env").write_bytes(text if isinstance(text, bytes) else text.encode())
            arguments += ["--env-file", f"{number}.env"]
        done = CliRunner().invoke(app, arguments, input="")
        return done.exit_code, " ".join(done.stderr.replace("│", "").split()), variables

    return run


@pytest.mark.parametrize(
    ("text", "variables", "expected"),
    [
        ("DB=shop\nPGPASSWORD=/${DB}", {}, "/shop"),
        ("DB=shop\nPGPASSWORD=/${DB}", {"DB": "staging"}, "/staging"),
        ('DB=shop\nPGPASSWORD="/${DB}"', {}, "/shop"),
        ("DB=shop\nPGPASSWORD=/${DB}\nDB=shop", {}, "/shop"),
        ("PGPASSWORD=/${DB}\nDB=shop", {"DB": "staging"}, "/staging"),
        ("PGPASSWORD=/${DB:-shop}${MORE:-}", {}, "/shop"),
        ("PGPASSWORD=/${DB:-shop}", {"DB": "staging"}, "/staging"),
        ("DB=\nPGPASSWORD=/${DB}", {}, "/"),
        ("PGPASSWORD=/a\nPGPASSWORD=${PGPASSWORD}/b", {}, "/a/b"),
        ("PGPASSWORD=${PGPASSWORD:-shop}", {}, "shop"),
        ("PGPASSWORD=${UNKNOWN}", {"PGPASSWORD": "given"}, "given"),
        ("PGPASSWORD=${UNKNOWN}\nPGPASSWORD=later", {}, "later"),
        ("PGPASSWORD=/${DB}", {"DB": "${OTHER}$MORE"}, "/${OTHER}$MORE"),
        ("PGPASSWORD=a\nPGPASSWORD", {}, None),
        ("PGPASSWORD=a#b  # in $HOME", {}, "a#b"),
        ("export PGPASSWORD = a=b==\r\n", {}, "a=b=="),
        ('PGPASSWORD="two\r\nlines"\r\n', {}, "two\nlines"),
        ("PGPASSWORD=été", {}, "été"),
        # Passwords with a dollar sign:
        ("PGPASSWORD=a$1$", {}, "a$1$"),
        ("PGPASSWORD='pa$$word$HOME'", {"HOME": "/home/ann"}, "pa$$word$HOME"),
        ("SECRET='pa$word'\nPGPASSWORD=${SECRET}", {}, "pa$word"),
        ("PGPASSWORD=pa${:-$}{word}", {}, "pa${word}"),
        ("API_KEY=pa$word", {}, None),
    ],
)
def test_a_file_means_what_it_means_to_python_dotenv(load, monkeypatch, text, variables, expected):
    code, said, environment = load(text, **variables)
    assert (code, said, environment.get("PGPASSWORD")) == (0, "", expected)
    monkeypatch.setattr(os, "environ", dict(variables))
    load_dotenv("0.env")
    assert environment == os.environ


def test_a_later_file_wins_and_so_does_any_file_over_an_empty_variable(load):
    code, said, environment = load("DB=shop\nPGUSER=ann", "PGDATABASE=${DB}\nPGUSER=bob", DB="")
    assert (code, said, environment) == (0, "", {"DB": "shop", "PGDATABASE": "shop", "PGUSER": "bob"})


def test_a_byte_order_mark_does_not_hide_the_first_variable(load):
    assert load("PGUSER=ann".encode("utf-8-sig")) == (0, "", {"PGUSER": "ann"})


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_another_encoding_is_refused(load, encoding):
    code, said, environment = load("PGUSER=Zoë".encode(encoding))
    assert (code, environment) == (2, {})
    assert "0.env is not UTF-8. Save it as UTF-8" in said


UNSET = "refers to a variable that is not set"
LATER = "refers to a variable that a later line sets"
UNEXPANDED = "has a $ that is not expanded"
BROKEN = "is not NAME=value"


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("\n\nTIDELOG_POSTGRES=postgresql://shop:hunter2@db/${DB}", 3, UNSET),
        ("NAME=${DB}\nTIDELOG_PREFIX=${NAME}", 1, UNSET),
        ("DB\nTIDELOG_PREFIX=${DB}", 2, UNSET),
        ("URL=postgres://shop:hunter2@db/${DB}\nTIDELOG_LOG=${URL}", 1, UNSET),
        ("TIDELOG_LARGE_VALUES=${BUCKET}", 1, UNSET),
        ("TIDELOG_PREFIX=${STAGE-dev}", 1, UNSET),
        ("PGPASSWORD='a${HUNTER2}'", 1, "has ${…} in single quotes"),
        ("HUNTER2=prod\nAPI_KEY='ab${HUNTER2}cd'", 2, "has ${…} in single quotes"),
        ("TIDELOG_PREFIX=shop-${STAGE}\nSTAGE=prod", 1, LATER),
        ("TIDELOG_PREFIX=shop-${STAGE:-dev}\nSTAGE=prod", 1, LATER),
        ("STAGE=dev\nTIDELOG_PREFIX=shop-${STAGE}\nSTAGE=prod", 2, LATER),
        ("STAGE=\nTIDELOG_PREFIX=${STAGE:-shop}", 2, "has a default for a variable that is set but empty"),
        ("TIDELOG_STORE=$HOME/store", 1, UNEXPANDED),
        ('TIDELOG_POSTGRES="embedded:$UNKNOWN/db"', 1, UNEXPANDED),
        ("DATA=$HOME/data\nTIDELOG_STORE=${DATA}/store", 1, UNEXPANDED),
        ("TIDELOG_STORE=${DATA:-$HOME}/store", 1, UNEXPANDED),
        ("TIDELOG_STORE=${HOME:-${DATA}}/store", 1, UNEXPANDED),
        ("TIDELOG_PREFIX=${HOME:?hunter2}", 1, UNEXPANDED),
        ("TIDELOG_PREFIX=${HOME", 1, UNEXPANDED),
        ("PGPASSWORD=$(cat hunter2)", 1, UNEXPANDED),
        ("PGPASSWORD=pa$hunter2", 1, UNEXPANDED),
        ('PGPASSWORD="pa\\$hunter2"', 1, UNEXPANDED),
        ('# secrets\n\nPGPASSWORD="hunter2\nA=1', 3, BROKEN),
        ("A='two\nlines'\nexport PGPASSWORD = 'hunter2' more", 3, BROKEN),
        ('A="hunter2\nTIDELOG_PREFIX="shop"', 1, BROKEN),
        ("PASSWORD='hunter2's'", 1, BROKEN),
        ("set -a", 1, BROKEN),
        ("TIDELOG_POSTGRES: postgresql://shop:hunter2@db", 1, BROKEN),
        ("TIDELOG_POSTGRES:postgresql://shop:hunter2@db", 1, BROKEN),
        ("TIDELOG_POSTGRES:postgresql://shop:hunter2@db?sslmode=require", 1, BROKEN),
        ("set PGPASSWORD=hunter2", 1, BROKEN),
        ('declare -x TIDELOG_POSTGRES="postgresql://shop:hunter2@db"', 1, BROKEN),
        ("  - TIDELOG_POSTGRES=postgresql://shop:hunter2@db", 1, BROKEN),
        ("'PGUSER=B'=hunter2", 1, BROKEN),
        ("A=1\n\ufeffPGPASSWORD=hunter2", 2, BROKEN),
    ],
)
def test_a_mistake_is_named_by_file_and_line_without_its_text(load, text, line, message):
    code, said, environment = load("FIRST=1", text, HOME="/home/ann")
    assert (code, environment) == (2, {"HOME": "/home/ann"})
    assert f"1.env, line {line} {message}" in said
    assert "hunter2" not in said.lower()


def test_a_later_file_cannot_change_a_variable_that_a_setting_has_used(load):
    code, said, environment = load("DB=shop\nTIDELOG_POSTGRES=postgresql:///${DB}", "DB=local")
    assert (code, environment) == (2, {})
    assert f"TIDELOG_POSTGRES cannot be used: 0.env, line 2 {LATER}" in said


@pytest.mark.parametrize(
    ("text", "message", "added"),
    [
        ("URL=postgres://a:hunter2@db/${DB}", UNSET, {"URL": "postgres://a:hunter2@db/"}),
        ("GREETING=hello ${WHO}\nWHO=Ann", LATER, {"GREETING": "hello ", "WHO": "Ann"}),
    ],
)
def test_a_reference_in_a_variable_of_the_application_is_only_reported(load, text, message, added):
    code, said, environment = load(text)
    assert (code, environment) == (0, added)
    assert f"0.env, line 1 {message}" in said
    assert "hunter2" not in said
