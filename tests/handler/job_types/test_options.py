"""The priority, keys and tags that a job type derives from its arguments, and the defaults of an `App`."""

# ruff: noqa: ARG001, ARG005  the declarations need the arguments that their handlers ignore

import asyncio
import enum
import math
import pickle
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from typing import Any, Literal, TypedDict
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, SecretStr

from tidelog import (
    App,
    Debounce,
    DefinitionError,
    GiveUp,
    InvalidArguments,
    InvalidCommand,
    NewJob,
    Retry,
    StrictContext,
)
from tidelog.encryption import Encryption, Keys
from tidelog.testing import SyncHarness

ENCRYPTION = Encryption(Keys({"1": bytes(32)}))
DEBOUNCE = Debounce("{number}", quiet=1, at_most=2)


class Plan(enum.Enum):
    PAID = "paid"


class Customer(BaseModel):
    tenant_id: int = Field(alias="tenantId")
    password: SecretStr | None = None


@dataclass
class Order:
    customer: Customer | None
    total: float = 0.0


class Event(TypedDict):
    kind: str


def key_of(hint, value, template="{value}"):
    def handler(value): ...

    handler.__annotations__ = {"value": hint}
    job = App(encryption=ENCRYPTION).job("work", concurrency_key=template)(handler)
    return NewJob(job.job(value)).command().concurrency_key


@pytest.mark.parametrize(
    ("hint", "value", "template", "key"),
    [
        (str, "Zoë {x}", "{value}", "Zoë {x}"),
        (int, "042", "n-{value}", "n-42"),
        (int, 0, "{{{value}}}", "{0}"),
        (bool, True, "{value}", "true"),
        (Plan, Plan.PAID, "{value}", "paid"),
        (Literal["a", "b"], "a", "{value}", "a"),
        (UUID, UUID(int=10), "{value}", "00000000-0000-0000-0000-00000000000a"),
        (date, date(2027, 1, 2), "{value}", "2027-01-02"),
        (
            datetime,
            datetime(2027, 1, 2, 3, tzinfo=timezone(timedelta(hours=2))),
            "{value}",
            "2027-01-02T01:00:00Z",
        ),
        (Order, Order(Customer(tenantId=7)), "{value.customer.tenant_id}", "7"),
        (Event, {"kind": "paid"}, "{value.kind}", "paid"),
        (dict[str, Any], {"a": {"b": 1}}, "{value.a.b}", "1"),
        (Any, "text", "{value}", "text"),
        (str | None, None, "tenant-{value}", None),
        (Order, Order(None), "{value.customer.tenant_id}", None),
    ],
)
def test_a_key_is_the_text_of_a_value(hint, value, template, key):
    assert key_of(hint, value, template) == key


@pytest.mark.parametrize(
    ("hint", "value", "template", "error", "reason"),
    [
        (Any, [1], "{value}", InvalidArguments, "needs value, which is a list"),
        (dict, {}, "{value.tenant}", InvalidArguments, "needs value.tenant, which is missing"),
        (str, "", "{value}", InvalidCommand, "concurrency_key"),
    ],
)
def test_a_value_that_cannot_be_a_key_is_refused(hint, value, template, error, reason):
    with pytest.raises(error, match=reason):
        key_of(hint, value, template)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"order_key": "{numbr}"}, "has no argument 'numbr'. Write 'number'"),
        ({"order_key": "{}"}, "has no argument ''"),
        ({"order_key": "number"}, 'the same for all jobs. For the argument, write "{number}"'),
        ({"order_key": "{number"}, "expected '}'"),
        ({"order_key": "{number:05}"}, "only the name of an argument"),
        ({"order_key": "{number}{number}"}, "put a separator"),
        ({"order_key": "{number.real}"}, "number has no field 'real'"),
        ({"order_key": "{order.customer.tenant}"}, "order.customer has no field 'tenant'. Write 'tenant_id'"),
        ({"order_key": "{order}"}, "order may be a JSON object"),
        ({"order_key": "{order.total}"}, "order.total may be a JSON number"),
        ({"order_key": lambda number: number}, "it must be a template"),
        ({"order_key": ""}, "order_key"),
        ({"tags": [{"secret": "{order.customer.password}"}]}, "is a secret"),
        ({"tags": {"n": "{number}"}}, "it must be a list"),
        ({"tags": [{"a": "1", "b": "2"}]}, "must have one pair"),
        ({"key": "invoice {number}"}, "characters of A-Z"),
        ({"priority": "urgent"}, "must be one of lowest"),
        ({"priority": 9}, "priority"),
        ({"continue_on_failure": "yes"}, "continue_on_failure"),
        ({"debounce": 15}, r"write Debounce\("),
        ({"debounce": Debounce("{number}", quiet=9, at_most=1)}, "must not be less than quiet"),
        ({"debounce": Debounce("{number}", quiet=-1, at_most=1)}, "quiet_seconds"),
        ({"debounce": DEBOUNCE, "order_key": "{number}"}, "cannot be combined with order_key"),
        ({"debounce": DEBOUNCE, "key": "k-{number}"}, "would drop the changes"),
    ],
)
def test_a_mistake_is_refused_at_the_declaration(options, reason):
    def handler(number: int, order: Order | None = None) -> None: ...

    with pytest.raises(DefinitionError, match=reason):
        App(encryption=ENCRYPTION).job("work", **options)(handler)


def test_an_unknown_option_is_refused():
    with pytest.raises(TypeError, match="unexpected keyword argument 'order'"):
        App().job("work", order="{number}")


@pytest.fixture
def shop():
    app = App(encryption=ENCRYPTION)

    @app.job(
        "book",
        priority="high",
        key="booking-{number}",
        unique_key="u-{number}",
        concurrency_key="{tenant}",
        order_key="{tenant}:{number}",
        data_key="tenant-{tenant}",
        continue_on_failure=True,
        tags=["ledger", {"tenant": "{tenant}"}],
    )
    def book(number: int, tenant: str = "acme") -> None: ...

    with SyncHarness(app) as h:
        yield h, book


def options_of(job):
    keys = job.unique_key, job.concurrency_key, job.order_key
    return job.priority, *keys, job.continue_on_failure, tuple(job.tags)


@pytest.mark.parametrize("copy", [lambda job: job, lambda job: pickle.loads(pickle.dumps(job))])  # noqa: S301
def test_each_option_is_derived_with_the_defaults_of_the_arguments(shop, copy):
    h, book = shop
    job = h.job(h.enqueue(copy(book.job(7))))
    assert job.job_id == "default/booking-7"
    assert options_of(job) == (3, "book:u-7", "acme", "acme:7", True, ("ledger", ("tenant", "acme")))
    assert b"tenant-acme" in job.payload


def test_an_enqueue_overrides_each_option(shop):
    h, book = shop
    own = {"unique_key": "u", "concurrency_key": "c", "order_key": "o", "data_key": "own-key"}
    job_id = h.enqueue(book.job(7), key="k", priority="normal", tags=["lead", {"tenant": "t"}], **own)
    assert job_id == "default/k"
    assert options_of(h.job(job_id)) == (2, "u", "c", "o", True, ("lead", ("tenant", "t"), "ledger"))
    assert b"own-key" in h.job(job_id).payload


def test_false_removes_a_key_and_none_keeps_it(shop):
    h, book = shop
    names = ["key", "unique_key", "concurrency_key", "order_key", "data_key", "continue_on_failure"]
    job = h.job(h.enqueue(book.job(7), **dict.fromkeys(names, False)))
    assert options_of(job)[1:5] == (None, None, None, False)
    assert "booking" not in job.job_id
    assert b"tenant-acme" not in job.payload
    assert options_of(h.job(h.enqueue(book.job(7), **dict.fromkeys(names))))[1:5] == (
        "book:u-7",
        "acme",
        "acme:7",
        True,
    )


def test_a_conflict_with_a_declared_option_names_the_remedy(shop):
    h, book = shop
    with pytest.raises(InvalidCommand, match=r"declares that order_key\. To do without it, pass False"):
        h.enqueue(book.job(7), parents=["default/other"])


def test_the_jobs_of_a_source_get_the_declared_priority():
    app = App()
    app.job("work", source="orders", priority="low", continue_on_failure=True)(lambda order: None)
    with SyncHarness(app) as h:
        [job_id] = h.produce("orders", 1)
        assert (h.job(job_id).priority, h.job(job_id).continue_on_failure) == (1, True)


def test_the_next_webhook_goes_out_after_a_dead_letter():
    app, sent = App(), []

    @app.job("send", order_key="{endpoint}", continue_on_failure=True, retry=Retry(2))
    def send(endpoint: str, number: int) -> None:
        sent.append(number)
        if sent.count(number) <= 2 and number == 0:
            raise ConnectionError

    with SyncHarness(app) as h:
        first, *_ = h.enqueue_many([send.job("e", number) for number in range(3)])
        h.run_until_idle()
        assert sent == [0, 0, 1, 2]
        h.enqueue(send.job("e", 3), delay=5)
        h.requeue(first)
        h.run_until_idle()
        assert sent[4:] == [3, 0]


@pytest.mark.parametrize("account", ["held", "other"])
def test_an_undo_keeps_its_tenant_and_its_order_and_nothing_can_refuse_it(account):
    app = App()

    @app.job("refund", key="refund", unique_key="refund", concurrency_key="{account}", order_key="{account}")
    async def refund(account: str) -> None: ...

    @app.job("buy", order_key="held", retry=Retry(1))
    async def buy(ctx: StrictContext) -> None:
        await ctx.on_cancel("refund", refund.job(account))
        raise GiveUp

    with SyncHarness(app) as h:
        h.enqueue(refund.job("third"), delay=3_600)
        job_id = h.wait(h.enqueue(buy.job())).job_id
        h.cancel(job_id)
        h.run_due()
        undo = h.jobs(wire_name="refund")[-1]
        assert (h.job(job_id).state, undo.state, undo.concurrency_key) == ("Cancelled", "Succeeded", account)
        assert undo.order_key == (None if account == "held" else account)


def test_an_application_gives_its_handlers_a_default_retry_policy_and_timeout():
    app = App(retry=Retry(2, delays=[1]), timeout=timedelta(seconds=5))

    async def slow() -> None:
        await asyncio.sleep(10)

    app.job("default")(slow)
    app.job("own", retry=Retry(3), timeout=1)(slow)
    app.job("unlimited", timeout=math.inf)(slow)
    with SyncHarness(app) as h:
        for name in ("default", "own", "unlimited"):
            h.enqueue(name)
        h.run_until_idle()
        ends = [(job.state, job.attempt) for job in h.jobs()]
    assert ends == [("DeadLettered", 2), ("DeadLettered", 3), ("Succeeded", 1)]


@pytest.mark.parametrize(
    "options", [{"retry": 3}, {"timeout": 0}, {"job_types": "jobs"}, {"job_types": [math]}]
)
def test_a_wrong_default_is_refused(options):
    with pytest.raises(DefinitionError, match=next(iter(options))):
        App(**options)
