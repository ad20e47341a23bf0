"""The commands about the steps of a job: `steps` and `signal-job`."""

from typing import TYPE_CHECKING, Annotated

import typer

from tidelog.cli.common import open_tables, read_settings
from tidelog.cli.console import format_time, print_json, print_message, print_result, print_table, truncate
from tidelog.cli.encryption import AppOption, settings_and_encryption
from tidelog.cli.exits import CommandFailed
from tidelog.cli.job import job_not_found
from tidelog.cli.loading import load_app
from tidelog.cli.options import (
    ActorOption,
    JobIdArgument,
    JsonOption,
    PayloadOption,
    TimeoutOption,
    parse_json,
)
from tidelog.runtime.connections import open_client
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import duration
from tidelog_events.unset_fields import complete_text

if TYPE_CHECKING:
    from tidelog_projections.read.program import JobOperation


async def steps(job_id: JobIdArgument, app: AppOption = None, as_json: JsonOption = False) -> None:
    """Show the steps, waits, calls and races of a job. With --app, their values are decrypted."""
    from tidelog.client.building.checking import check_job_id
    from tidelog.client.sending.encoding import open_codec
    from tidelog.explain.repairs import Repairs
    from tidelog.values.old_data import redacted_step
    from tidelog_projections.read.access import readable_notes
    from tidelog_projections.read.job_traits import job_tries
    from tidelog_projections.read.program import program

    application = None if app is None else load_app(app, needs_jobs=False)
    settings = read_settings() if application is None else application.settings
    valid_id = check_job_id(job_id)
    async with open_tables(settings, valid_id) as projection:
        found = await projection.steps(valid_id)
        job = await projection.job(valid_id)
        notes = [] if as_json else await projection.read(readable_notes, valid_id)
        children = [step.child.job_id for step in found if step.child and not as_json]
        tries = await projection.read(job_tries, children)
    if job is None:
        raise job_not_found(valid_id)
    if application is not None:
        redact = application.registry.redact
        async with open_codec(application.encryption, settings) as codec:
            found = [redacted_step(step, await codec.readable(step, job), redact) for step in found]
    if as_json:
        print_json({"job_id": valid_id, "steps": found})
        return
    rows, now = [], wall_clock()
    for each in (operations := program(job, found, notes, now)):
        start = [f"{'. ' * each.depth}{each.name}", each.kind, each.state, str(each.tries or "")]
        times = [format_time(each.began) if each.began else "", duration(each.duration(now))]
        child = tries.get(each.child_id) if each.child_id and each.is_open else None
        outcome = f"being retried: {child.error}" if child and child.error else _outcome(each)
        rows.append([*start, *times, each.child_id or "", truncate(outcome)])
    columns = ("name", "kind", "state", "tries", "began", "took", "child", "value")
    print_table(columns, rows, right=("tries", "took"))
    if undoing := Repairs(job, operations, may_lack_steps=False).undoing:
        print_message(undoing)


def _outcome(operation: JobOperation) -> str:
    if operation.winner:
        return f"won by {operation.winner}"
    if operation.result:
        return complete_text(operation.result.value).decode()
    if operation.failures and operation.state != "lost":
        return operation.failures[-1].error or operation.error or ""
    return ""


async def signal_job(
    job_id: JobIdArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the signal in `ctx.wait_for`.")],
    actor: ActorOption,
    payload: PayloadOption = "null",
    app: AppOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Send a signal to the handler of one job. It is stored until the handler waits for it.

    A payload for a job with a data key needs `--app`.
    """
    from tidelog.client.errors import UNUSED_SIGNAL

    value = parse_json("--payload", payload)
    settings, encryption = settings_and_encryption(app)
    async with open_client(settings, reads=encryption is not None, encryption=encryption) as client:
        result = await client.signal_job(job_id, name, value, actor=actor, timeout=timeout)
    if result in UNUSED_SIGNAL:
        raise CommandFailed(result.value, UNUSED_SIGNAL[result])
    print_result(result.value, {"job_id": job_id, "name": name}, as_json=as_json)
