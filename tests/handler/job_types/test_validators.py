"""A sender without the job type cannot run its validators, so the worker checks the keys against them."""

# ruff: noqa: ARG001  the declarations need their arguments

from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv6Address
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, field_validator, model_validator

from tidelog import App, Debounce, InvalidCommand, JobState, StrictContext
from tidelog.testing import Harness

Lowered = Annotated[str, AfterValidator(str.lower)]


class Checked(BaseModel):
    tenant: str

    @field_validator("tenant")
    @classmethod
    def is_named(cls, tenant: str) -> str:
        assert tenant
        return tenant


class Completed(BaseModel):
    tenant: str | None = None

    @model_validator(mode="after")
    def complete(self):
        self.tenant = self.tenant or "acme"
        return self


class Initialized(BaseModel):
    tenant: str

    def model_post_init(self, _context) -> None:
        self.tenant = self.tenant.lower()


@dataclass
class Plain:
    tenant: str

    def __post_init__(self) -> None:
        self.tenant = self.tenant.lower()


class Tenant(StrEnum):
    ACME = "acme"

    @classmethod
    def _missing_(cls, _value):
        return cls.ACME


class Stripped(BaseModel):
    model_config = ConfigDict(str_strip_whitespace=True)

    tenant: str
    trace: UUID = Field(default_factory=uuid4)


def workers(hint, **options) -> App:
    def work(value, note=""):
        pass

    work.__annotations__ = {"value": hint, "note": Lowered}
    app = App(name="workers")
    app.job("work", **options)(work)
    return app


async def run_by_name(app: App, payload, **options):
    """The job of a producer that lacks the type, after the worker has had it."""
    producer = App(name="producer")
    async with Harness(app, producer) as h, producer.client() as client:
        job_id = await client.enqueue("work", payload, **options)
        await h.run_until_idle()
        return await client.get(job_id)


@pytest.mark.parametrize(
    ("hint", "name", "changed", "kept"),
    [
        (Lowered, "value", "ACME", "acme"),
        (Completed, "value.tenant", {}, {"tenant": "other"}),
        (Initialized, "value.tenant", {"tenant": "ACME"}, {"tenant": "acme"}),
        (Plain, "value.tenant", {"tenant": "ACME"}, {"tenant": "acme"}),
        (dict[str, Lowered], "value.tenant", {"tenant": "ACME"}, {"tenant": "acme"}),
        (Tenant, "value", "Acme Inc.", "acme"),
        (IPv6Address, "value", "0:0::1", "::1"),
    ],
)
async def test_a_job_runs_only_if_the_validators_keep_the_value_of_its_key(hint, name, changed, kept):
    app = workers(hint, concurrency_key=f"{{{name}}}")
    job = await run_by_name(app, {"value": changed})
    assert job.state is JobState.QUARANTINED
    assert f"concurrency_key of job 'work' came from {name} as it was sent" in job.terminal_cause
    assert (await run_by_name(app, {"value": kept})).state is JobState.SUCCEEDED


@pytest.mark.parametrize(
    "options",
    [
        {"key": "charge-{value}"},
        {"unique_key": "{value}"},
        {"order_key": "{value}"},
        {"debounce": Debounce("{value}", quiet=0, at_most=0)},
        {"tags": [{"tenant": "{value}"}]},
    ],
    ids=lambda options: next(iter(options)),
)
async def test_each_option_with_a_template_is_checked(options):
    job = await run_by_name(workers(Lowered, **options), {"value": "ACME"})
    assert job.state is JobState.QUARANTINED
    assert f"the {next(iter(options))} of job" in job.terminal_cause
    assert "ACME" not in job.terminal_cause  # the payload may be encrypted


@pytest.mark.parametrize(
    ("hint", "template", "payload", "options", "key"),
    [
        (Checked, "{value.tenant}", {"value": {"tenant": "ACME"}}, {}, "ACME"),
        (Stripped, "{value.tenant}", {"value": {"tenant": " acme "}}, {}, "acme"),
        (Lowered, "{value}", {"value": "acme", "note": "NOT IN A KEY"}, {}, "acme"),
        (Lowered, "{value}", {"value": "ACME"}, {"concurrency_key": "ACME"}, "ACME"),
        (Lowered, "{value}", {"value": "ACME"}, {"concurrency_key": False}, None),
    ],
    ids=["only checks", "rule of pydantic", "another argument", "own key", "removed key"],
)
async def test_a_job_whose_key_is_right_runs(hint, template, payload, options, key):
    job = await run_by_name(workers(hint, concurrency_key=template), payload, **options)
    assert (job.state, job.concurrency_key) == (JobState.SUCCEEDED, key)


async def test_a_rerun_does_not_start_a_job_with_the_key_for_which_it_was_quarantined():
    producer = App(name="producer")
    async with (
        Harness(workers(Lowered, concurrency_key="{value}"), producer) as h,
        producer.client() as client,
    ):
        job_id = await client.enqueue("work", {"value": "ACME"})
        await h.run_until_idle()
        with pytest.raises(InvalidCommand, match=r"cannot be rerun: .* value that the validator returns"):
            await client.rerun(job_id)


async def test_a_value_that_only_a_factory_would_give_is_refused_at_once():
    with pytest.raises(InvalidCommand, match=r"key needs value\.trace, which is missing"):
        await run_by_name(workers(Stripped, key="{value.trace}"), {"value": {"tenant": "acme"}})


async def test_a_job_from_python_keeps_its_key_when_a_validator_is_deployed():
    [earlier] = workers(str, concurrency_key="{value}").registry
    async with Harness(workers(Lowered, concurrency_key="{value}")) as h:
        job_id = await h.client.enqueue(earlier.job("ACME"))
        await h.run_until_idle()
        job = await h.client.get(job_id)
    assert (job.state, job.concurrency_key) == (JobState.SUCCEEDED, "ACME")


async def test_a_job_that_has_begun_continues_when_its_validator_changes():
    app, producer, deployed = App(name="workers"), App(name="producer"), [str]

    @app.job("work", concurrency_key="{value}")
    async def work(
        ctx: StrictContext, value: Annotated[str, AfterValidator(lambda text: deployed[-1](text))]
    ):
        await ctx.step("reserve", lambda: 1)
        await ctx.sleep("pause", 3_600)

    async with Harness(app, producer) as h, producer.client() as client:
        job_id = await client.enqueue("work", {"value": "ACME"})
        await h.run_due()
        deployed.append(str.lower)
        await h.advance(3_600)
        assert (await client.get(job_id)).state is JobState.SUCCEEDED
