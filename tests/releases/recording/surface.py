"""The public surface of the release that runs this module.

A surface maps each subject, such as `command tidelog jobs`, to its traits. The next release must have every
subject and trait. Traits that start with `!` are demands on the caller: the next release must not add any.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import asyncpg
import typer.main
from fastapi.routing import APIRoute
from mcp import Client
from starlette.routing import Route
from tests.releases.recording import python_api
from typer.testing import CliRunner

import tidelog
from tidelog.cli.commands import app as command_line
from tidelog.metrics.definitions import DEFINITIONS
from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import Access
from tidelog.monitor.tools import mcp_server
from tidelog_postgres.embedded import EmbeddedPostgres

SECONDS = 60
SHOP = Path(__file__).parents[1] / "shop.py"
_DATA = {"payload", "output", "tags", "add_tags", "job_tags"}
"""Fields whose content is the user's."""


def commands(command=None, path="tidelog"):
    command = command or typer.main.get_command(command_line)
    traits = []
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    for parameter in command.params:
        if parameter in arguments:
            names = [f"argument {arguments.index(parameter)}"]
        elif parameter.name in ("lifeline", "is_child"):  # how a supervisor starts its children
            continue
        else:
            names = [
                f"{name}{'' if parameter.is_flag else '='}"
                for name in parameter.opts + parameter.secondary_opts
            ]
        traits += names
        traits += [f"{names[0]} repeated"] * parameter.multiple + [f"!{names[0]}"] * parameter.required
    surface = {f"command {path}": traits}
    for name, subcommand in getattr(command, "commands", {}).items():
        surface |= commands(subcommand, f"{path} {name}")
    return surface


def settings():
    fields = tidelog.Settings.model_fields
    return {f"setting {name}": ["!set"] * field.is_required() for name, field in fields.items()}


def metrics():
    return {f"metric {metric.name}": [f"is {metric.kind}", *metric.labels] for metric in DEFINITIONS}


def _schema_fields(schema, document, prefix, seen=()):
    """The paths of the fields in a JSON Schema. `!` marks those that its top level requires."""
    if not isinstance(schema, dict):
        return
    if "$ref" in schema and schema["$ref"] not in seen:
        target = document
        for part in schema["$ref"].split("/")[1:]:
            target = target[part]
        yield from _schema_fields(target, document, prefix, (*seen, schema["$ref"]))
    for name, field in schema.get("properties", {}).items():
        yield f"{prefix}.{name}"
        yield from _schema_fields(field, document, f"{prefix}.{name}", seen)
    if prefix in ("body", "argument"):
        yield from (f"!{prefix}.{name}" for name in schema.get("required", ()))
    for part in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
        yield from _schema_fields(part, document, prefix, seen)
    yield from _schema_fields(schema.get("items"), document, f"{prefix}[]", seen)


def routes():
    """The pages, the HTTP API and the tools for assistants."""
    app = monitor_app()
    surface = {
        f"page {route.path_format}": []
        for route in app.routes
        if isinstance(route, Route)
        and not (isinstance(route, APIRoute) and route.include_in_schema)
        and (route.path == "/mcp" or "GET" in route.methods)
    }
    document = app.openapi()
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            traits = set()
            for parameter in operation.get("parameters", ()):
                name = f"{parameter['in']} {parameter['name']}"
                traits |= {name, f"!{name}"} if parameter.get("required") else {name}
            bodies = {"body": operation.get("requestBody", {})}
            bodies |= {
                status: body for status, body in operation["responses"].items() if status.startswith("2")
            }
            for prefix, body in bodies.items():
                for content in body.get("content", {}).values():
                    traits.update(_schema_fields(content.get("schema"), document, prefix))
            surface[f"route {method.upper()} {path}"] = sorted(traits)
    for tool in asyncio.run(_tools(app)):
        surface[f"tool {tool.name}"] = sorted(
            set(_schema_fields(tool.input_schema, tool.input_schema, "argument"))
        )
    return surface


async def _tools(app):
    async with Client(mcp_server(app, Access.of("tester", "all"))) as client:
        return (await client.list_tools()).tools


async def sql(dsn):
    connection = await asyncpg.connect(dsn)
    try:
        columns = await connection.fetch(
            "SELECT table_name, column_name, data_type FROM information_schema.columns"
            " WHERE table_schema = 'tidelog' ORDER BY table_name, column_name"
        )
        functions = await connection.fetch(
            "SELECT proname, proargnames, pronargs - pronargdefaults, proargtypes::regtype[]::text[],"
            " prorettype::regtype::text FROM pg_proc WHERE oid::regproc::text = 'tidelog.enqueue'"
        )
    finally:
        await connection.close()
    surface = {}
    for table, column, kind in columns:
        surface.setdefault(f"table tidelog.{table}", []).append(f"{column} {kind}")
    for name, parameters, required, kinds, result in functions:
        traits = [
            f"{position}={parameter} {kinds[position]}" for position, parameter in enumerate(parameters)
        ]
        surface[f"function tidelog.{name}"] = [
            *traits,
            *map("!{}".format, parameters[:required]),
            f"returns {result}",
        ]
    return surface


def _json_fields(value, prefix=""):
    if isinstance(value, list):
        for item in value:
            yield from _json_fields(item, f"{prefix}[]")
    elif isinstance(value, dict):
        for name, item in value.items():
            yield f"{prefix}.{name}"
            if name not in _DATA:
                yield from _json_fields(item, f"{prefix}.{name}")


def _run(line):
    result = CliRunner().invoke(command_line, [*line.split(), "--json"])
    assert result.stdout.startswith("{"), f"tidelog {line}: {result.output}"
    return json.JSONDecoder().raw_decode(result.stdout)[0]  # `history --since` prints one for each line


def _until(condition):
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@contextmanager
def _up():
    Path("shop.py").write_bytes(SHOP.read_bytes())
    with subprocess.Popen([sys.executable, "-m", "tidelog", "up", "shop:app", "--no-monitor"]) as process:
        try:
            yield
        finally:
            process.terminate()


async def _start_batch_and_workflow():
    async with tidelog.App().client() as client:
        async with client.batch("echo", {"text": "all"}, queue="orders", key="batch") as batch:
            await batch.enqueue("echo", {"text": "one"}, queue="orders")
        workflow = tidelog.Workflow("import", key="1")
        workflow.add("load", "echo", {"text": "rows"}, queue="orders")
        await client.start_workflow(workflow)
        await client.wait(batch.job_id, SECONDS)


_QUESTIONS = """
enqueue echo --queue orders --key child --parent orders/later
enqueue echo --queue orders --key later
enqueue echo --queue orders --key tenant --concurrency-key acme --payload {"text":"a"}
jobs
job orders/child
job billing/declined
history billing/declined
history billing/declined --from-log
why orders/later
queues
workers
schedules
schedule orders/leap-day
observers
doctor
trigger orders/leap-day
unschedule orders/leap-day
pause mail
resume mail
limit mail 3
cancel orders/child
cancel orders/child
requeue billing/declined
observers redrive audit
batch orders/batch
workflow import:1
rate mail 5/s
signal approval --queue orders
reschedule orders/later --delay 7200
pause orders/later
purge orders/child
cancel --queue orders --state Scheduled --dry-run
outbox
signal-job orders/later approval --payload 7
steps orders/later
check shop:app
what-if --queue orders --limit 2
rerun billing/declined
skip billing/declined
fair mail on
pause-schedule orders/every-minute
resume-schedule orders/every-minute
erase user-42
observers skip sink:echo orders/later
check shop:app --replay
keys orders --key acme --limit 2 --rate 5/s --weight 3
keys orders --key acme --pause
keys orders
keys --all-queues
keys orders --key acme --resume
history --since 1h
history --since 1h --by-key
what-if --queue orders --key acme --weight 2
observers hand-over audit shop
doctor --acknowledge
"""


def documents():
    """What the commands print with `--json`."""
    assert CliRunner().invoke(command_line, ["init"]).exit_code == 0
    surface = {}
    with _up():
        misfit = '--payload {"text":1}'  # so that `check` has a finding
        _run(f"enqueue echo --queue orders --key later {misfit} --delay 3600 --timeout {SECONDS}")
        _run("enqueue decline --queue billing --key declined --payload {}")
        _until(lambda: any(observer["dead_letters"] for observer in _run("observers")["observers"]))
        _until(lambda: len(_run("schedules")["schedules"]) == 2)
        asyncio.run(_start_batch_and_workflow())
        for line in filter(None, _QUESTIONS.splitlines()):
            surface.setdefault(f"json tidelog {line}", set()).update(_json_fields(_run(line)))
    return {subject: sorted(fields) for subject, fields in surface.items()}


def take(names, dsn):
    """Uses the working directory, and `TIDELOG_POSTGRES`, which must be this empty database."""
    surface = python_api.describe(names) | commands() | settings() | metrics() | routes() | documents()
    return surface | asyncio.run(sql(dsn))


def main(target):
    server = EmbeddedPostgres.start_blocking(Path("postgres").resolve())
    try:
        os.environ["TIDELOG_POSTGRES"] = server.dsn
        surface = take(python_api.documented_names(Path(os.environ["RELEASE_SOURCE"])), server.dsn)
    finally:
        server.stop_blocking()
    lines = ",\n".join(f"{json.dumps(subject)}: {json.dumps(traits)}" for subject, traits in surface.items())
    (target / "surface.json").write_text(f"{{\n{lines}\n}}\n", encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
