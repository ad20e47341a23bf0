"""Compares the table of options with each place that has to spell an option out (CONTRIBUTING.md)."""

# ruff: noqa: SLF001  some of the places are private

import inspect
import re
from collections.abc import Collection, Iterator
from typing import Literal, get_args, get_type_hints

import tidelog
from tidelog import NewJob, outbox
from tidelog.admin.check.keys import _HARM
from tidelog.client.building.job_options import JobOptions
from tidelog.handler.declared_options import TypeOptions
from tidelog.log.postgres.session import read_schema
from tidelog_events.commands import Enqueue
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.fields import declared_fields
from tidelog_events.options import DECLARED_OPTIONS, OPTIONS, REMOVABLE_OPTIONS, OptionTrait, options_with
from tidelog_events.schemas import command_schema
from tidelog_events.specs import ScheduleSpec

ALL, DECLARED, REMOVABLE = {*OPTIONS}, {*DECLARED_OPTIONS}, {*REMOVABLE_OPTIONS}
IN_COMMANDS = ALL - {"key", "data_key"}
SQL = read_schema().functions.partition("FUNCTION tidelog.enqueue(")[2].partition("END $$;")[0]
SQL_PARAMETERS = dict(
    re.findall(r"^    (\w+) (.+?)(?: DEFAULT .*)?,?$", SQL.partition(") RETURNS")[0], re.MULTILINE)
)
SQL_TYPES = {
    "string": {"text", "timestamptz"},
    "integer": {"integer"},
    "number": {"double precision"},
    "boolean": {"boolean"},
    "object": {"json"},
    "array": {"json", "text[]"},
}
"""The types that a parameter may have, by the JSON type of its field."""
VALUE_TYPES = {"string": str, "integer": int, "number": float, "boolean": bool, "object": dict, "array": list}


def compare(place: str, found: Collection[str], expected: Collection[str]) -> Iterator[str]:
    yield from (f"{place} lacks {name}" for name in sorted({*expected} - {*found}))
    yield from (f"{place} has {name}, against the table" for name in sorted({*found} - {*expected}))


def in_messages() -> Iterator[str]:
    no_options = {"wire_name", "payload", "queue", "retry", "job_id", "schedule_id", "reply_to"}
    of_completion = {"without", "provisional", "complete", "unvalidated"}
    yield from compare("Enqueue", {*Enqueue.__struct_fields__} - no_options - of_completion, IN_COMMANDS)
    yield from compare("JobTypeDeclaration", ALL & {*JobTypeDeclaration.__struct_fields__}, DECLARED)
    in_schedules = IN_COMMANDS & {*options_with(OptionTrait.IN_SCHEDULES)}
    yield from compare("ScheduleSpec", DECLARED & {*ScheduleSpec.__struct_fields__}, in_schedules)


def in_python() -> Iterator[str]:
    names = ALL - {"due_time"} | {"queue", "retry", "delay", "due"}
    hints = get_type_hints(JobOptions)
    yield from compare("JobOptions", hints, names)
    with_false = [name for name, hint in hints.items() if Literal[False] in get_args(hint)]
    yield from compare("JobOptions, with the type Literal[False],", with_false, REMOVABLE)
    explained = re.findall(r"^    (\w+): ", inspect.getdoc(NewJob).partition("\nArgs:")[2], re.MULTILINE)
    yield from compare("the docstring of NewJob", names & {*explained}, names)
    yield from compare("TypeOptions", get_type_hints(TypeOptions), {"queue", *DECLARED})
    listed = re.search(r"explains them:([^.]*)\.", inspect.getdoc(tidelog.job_type))[1]
    yield from compare("the docstring of job_type", re.findall(r"\w+", listed), {"queue", *DECLARED})
    yield from compare("_HARM in admin/check/keys.py", _HARM, REMOVABLE - {"data_key"})


def in_sql() -> Iterator[str]:
    no_options = {
        "wire_name",
        "payload",
        "queue",
        "prefix",
        "without",
        "max_attempts",
        "delays",
        "max_expiries",
    }
    yield from compare("the signature of tidelog.enqueue", {*SQL_PARAMETERS} - no_options, ALL - {"data_key"})
    written = re.findall(r'"(\w+)":', SQL.partition("command := convert_to(")[2])
    yield from compare("the command of tidelog.enqueue", IN_COMMANDS & {*written}, IN_COMMANDS)
    allowed, most = re.search(r"without <@ '\{(.*)\}'\s+OR cardinality\(without\) > (\d+)", SQL).groups()
    yield from compare("the check of `without` in tidelog.enqueue", allowed.split(","), DECLARED)
    if int(most) != len(DECLARED):
        yield f"the check of `without` in tidelog.enqueue must allow {len(DECLARED)} names"


def in_types_of_sql() -> Iterator[str]:
    fields, definitions = declared_fields(Enqueue), command_schema()["$defs"]
    for name in sorted(IN_COMMANDS & fields.keys() & SQL_PARAMETERS.keys()):
        schema, in_signature = fields[name].field.schema, SQL_PARAMETERS[name]
        if "$ref" in schema:
            schema = definitions[schema["$ref"].rpartition("/")[2]]
        kind = schema.get("type", "string")  # an enumeration may state no type
        if in_signature not in SQL_TYPES[kind]:
            yield f"{name} is a JSON {kind}, but {in_signature} in tidelog.enqueue"
        if in_signature != (outbox._TYPES.get(name) or outbox._TYPES_BY_VALUE.get(VALUE_TYPES[kind])):
            yield f"_TYPES in outbox.py must give {name} the type {in_signature}"


def test_each_place_that_spells_the_options_out_agrees_with_their_table():
    problems = [*in_messages(), *in_python(), *in_sql(), *in_types_of_sql()]
    assert not problems, "\n".join(problems)
