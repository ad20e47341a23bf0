"""`asyncapi`: what a program of another team needs to use the topics."""

import sys
from contextlib import redirect_stdout
from typing import Annotated, Any

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.exits import UsageError
from tidelog.cli.loading import load_app


def asyncapi(
    target: Annotated[
        str | None, typer.Argument(metavar="[MODULE:APP]", help="The application, for example shop.jobs:app.")
    ] = None,
) -> None:
    """Print the AsyncAPI document of the topics, as JSON. Needs no connection.

    With an application, it has the payload, the output and the declared options of each job type.
    """
    from pydantic import PydanticUndefinedAnnotation, PydanticUserError
    from pydantic_core import to_json

    from tidelog.admin.asyncapi import asyncapi as describe
    from tidelog.settings import offline

    if target is None:
        with offline():
            document = describe(read_settings().topics)
    else:
        with offline(), redirect_stdout(sys.stderr):  # the application may print when it is imported
            app = load_app(target)
            topics = app.settings.topics
        jobs: dict[str, Any] = app.registry.catalog.job_types | {job.wire_name: job for job in app.registry}
        try:
            document = describe(
                topics, list(jobs.values()), title=app.name or target, is_encrypted=app.encryption is not None
            )
        except (PydanticUserError, PydanticUndefinedAnnotation) as error:
            raise UsageError(f"pydantic cannot describe a type of {target}: {error.message}") from None
    sys.stdout.buffer.write(to_json(document, indent=2, inf_nan_mode="null") + b"\n")
    sys.stdout.buffer.flush()
