"""The public API takes a timedelta wherever it takes seconds."""

import inspect
import re
from annotationlib import Format, get_annotations
from datetime import timedelta
from pathlib import Path
from pkgutil import resolve_name

import pytest

import tidelog
from tidelog import App, JobContext, JobState, Retry, Signal
from tidelog.client.building.job_options import JobOptions, ScheduleOptions
from tidelog.client.lists.job_query import BulkOptions
from tidelog.testing import Harness, WorkerSettings

REFERENCE = Path(__file__).parents[2] / "scripts" / "docs_site" / "api"
NOT_DURATIONS = {"jitter", "now"}
MADE_BY_TIDELOG = tidelog.TidelogError | tidelog.Batch | tidelog.PastJob | tidelog.KeyUsage
MINUTE = timedelta(minutes=1)


def public_parameters():
    """Name, parameter and annotation of everything in the reference and in `tidelog.__all__`."""
    pages = "".join(page.read_text() for page in REFERENCE.glob("*.md"))
    names = {
        *re.findall(r"^::: ([\w.]+)", pages, re.MULTILINE),
        *(f"tidelog.{name}" for name in tidelog.__all__),
    }
    for name in sorted(names):
        found = resolve_name(name)
        functions = [found]
        if inspect.isclass(found):
            members = inspect.getmembers(found, inspect.isfunction)
            if issubclass(found, MADE_BY_TIDELOG):
                members = [(key, member) for key, member in members if key != "__init__"]
            functions = [member for key, member in members if key == "__init__" or not key.startswith("_")]
        for function in filter(inspect.isfunction, functions):
            inspect.signature(function)  # as frameworks call it: each name in an annotation must exist
            for parameter in inspect.signature(function, annotation_format=Format.STRING).parameters.values():
                yield f"{name}.{function.__name__}", parameter.name, str(parameter.annotation)
    for options in (BulkOptions, JobOptions, ScheduleOptions):
        hints = get_annotations(options, format=Format.STRING)
        yield from ((options.__name__, key, hint) for key, hint in hints.items())


def test_every_public_parameter_for_seconds_takes_a_timedelta():
    # That each is converted follows from the annotation: mypy does not let a timedelta pass for a float.
    floats = [each for each in public_parameters() if "float" in each[2] and each[1] not in NOT_DURATIONS]
    floats = [each for each in floats if not each[2].startswith("Callable")]
    assert ("tidelog.Client.wait", "timeout", "float | timedelta") in floats
    assert [each for each in floats if "timedelta" not in each[2]] == []


async def test_timedeltas_mean_their_seconds():
    app = App()

    @app.job("hang", timeout=5 * MINUTE, retry=Retry(2, delays=[MINUTE]))
    async def hang(ctx: JobContext) -> None:
        await ctx.client.wait("default/signalled", timeout=60 * MINUTE)

    worker = WorkerSettings(lease_seconds=2 * MINUTE)
    assert worker == WorkerSettings(lease_seconds=120)
    async with Harness(app, worker=worker, patience=MINUTE) as harness:
        start = harness.now
        await harness.enqueue(hang.job(), key="signalled", signal=Signal(timeout=20 * MINUTE))
        await harness.limit_rate("default", 100, per=MINUTE, timeout=MINUTE)
        job_id = await harness.enqueue(hang.job(), timeout=MINUTE)
        job = await harness.client.wait(job_id, 30 * MINUTE)
        assert (job.state, harness.now - start) == (JobState.DEAD_LETTERED, 11 * MINUTE)
        await harness.client.wait("default/signalled", 30 * MINUTE)
        assert harness.now - start == 20 * MINUTE
        harness.assert_state("default/signalled", "dead-lettered")


async def test_durations_may_be_spelled_as_on_the_command_line():
    async with Harness(App()) as harness:
        spelled, counted = [
            await harness.client.enqueue("x", delay=each, timeout="5s") for each in ("5m", 300)
        ]
        assert harness.job(spelled).due_time == harness.job(counted).due_time
        with pytest.raises(ValueError, match="'soon' must be a number of seconds"):
            await harness.client.enqueue("x", delay="soon")
