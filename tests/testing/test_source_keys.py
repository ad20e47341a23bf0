"""The jobs of a source get the keys, the tags, the debounce and the data key that their type declares."""

import pytest
from pydantic import BaseModel, field_validator

from tidelog import App, Debounce, DefinitionError, JobState, Source
from tidelog.encryption import Encryption, Keys
from tidelog.testing import SyncHarness

ORDERS = Source("orders", dead_letter_topic="failed")


class Order(BaseModel):
    tenant: str
    id: int

    @field_validator("id")
    @classmethod
    def look_up(cls, number: int) -> int:
        if number == 13:
            raise KeyError(number)
        return number


def shop(source=ORDERS, encryption=None, **options):
    app, shipped = App(encryption=encryption), []

    @app.job("ship", source=source, **options)
    async def ship(order: Order) -> None:
        shipped.append((order.tenant, order.id))

    return app, ship, shipped


def test_a_record_gets_the_keys_of_a_job_from_python() -> None:
    options = {
        "key": "ship-{order.id}",
        "concurrency_key": "{order.tenant}",
        "tags": [{"of": "{order.tenant}"}],
    }
    app, ship, shipped = shop(**options)
    with SyncHarness(app) as h:
        h.pause_key("*", "suspended")
        first = h.enqueue(ship.job(Order(tenant="acme", id=1)))
        assert h.produce("orders", {"tenant": "acme", "id": "1"}) == [first]
        [held] = h.produce("orders", {"tenant": "suspended", "id": 2, "added": True})
        h.run_due()
        assert shipped == [("acme", 1)]
        assert (held, h.get(held).tags) == ("default/ship-2", (("of", "suspended"),))


@pytest.mark.parametrize(
    ("options", "ids"),
    [
        ({"debounce": Debounce("{order.tenant}", quiet=5, at_most=60)}, [3]),
        ({"unique_key": "{order.tenant}"}, [1]),
    ],
)
def test_records_of_one_key_become_one_run(options, ids) -> None:
    app, _, shipped = shop(**options)
    with SyncHarness(app) as h:
        for number in (1, 2, 3):
            h.produce("orders", {"tenant": "acme", "id": number}, key="acme")
        h.run_until_idle()
        assert shipped == [("acme", number) for number in ids]


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (b"not JSON", "is not JSON"),
        (b'{"tenant": "acme", "ID": 1}', "order.id"),
        (b'{"tenant": "", "id": 1}', "gives no valid keys"),
        (b'{"tenant": "acme", "id": 13}', "a validator has raised KeyError"),
        (b'{"tenant": "acme", "id": 7}', "is taken by a job of the type 'other'"),
    ],
)
def test_a_record_that_gives_no_keys_is_a_dead_letter_at_once_and_never_runs(value, cause, caplog) -> None:
    app, _, shipped = shop(key="{order.id}", concurrency_key="{order.tenant}")
    app.job("other")(lambda: None)
    with SyncHarness(app) as h:
        h.enqueue("other", key="7")
        [bad] = h.produce("orders", value, key="acme")
        h.produce("orders", {"tenant": "acme", "id": 2}, key="acme")
        h.run_due()
        [letter] = h.written("failed")
        assert letter.value == value
        assert cause in dict(letter.headers)["tidelog-cause"].decode()
        assert "send the record again" in caplog.text
        assert "tidelog requeue" not in caplog.text
        h.requeue(bad)
        h.run_due()
        assert (h.get(bad).state, shipped) == (JobState.QUARANTINED, [("acme", 2)])


def test_an_erasure_reaches_the_job_of_a_record_and_its_key_continues() -> None:
    app, _, shipped = shop(encryption=Encryption(Keys({"1": bytes(32)})), data_key="of-{order.tenant}")
    with SyncHarness(app) as h:
        for tenant in ("gone", "acme"):
            h.produce("orders", {"tenant": tenant, "id": 1}, key="same")
        assert h.erase("of-gone")
        h.run_due()
        assert (shipped, h.written("failed")) == ([("acme", 1)], [])


def test_a_bad_record_keeps_its_turn_and_its_data_key_but_leaves_its_key_to_the_corrected_one() -> None:
    options = {"key": "{order.tenant}", "order_key": "{order.tenant}", "data_key": "of-{order.tenant}"}
    app, _, shipped = shop(Source("orders"), Encryption(Keys({"1": bytes(32)})), **options)
    with SyncHarness(app) as h:
        [bad] = h.produce("orders", {"tenant": "acme", "id": "one"})
        [corrected] = h.produce("orders", {"tenant": "acme", "id": 1})
        h.run_due()
        assert (h.get(bad).state, h.get(corrected).state) == (JobState.QUARANTINED, JobState.AWAITING_PARENT)
        assert h.get(bad).payload_value["value"]["id"] == "one"
        assert h.erase("of-acme")
        assert "$encrypted" in h.get(bad).payload_value
    assert not shipped


@pytest.mark.parametrize(
    ("source", "options", "reason"),
    [
        (Source("orders", decode=bytes.decode), {"order_key": "{order.id}"}, "has a `decode`"),
        (Source("orders", isolate_partitions=True), {"key": "{order.id}"}, "Remove isolate_partitions"),
        (ORDERS, {"data_key": "{order.tenant}"}, "needs an encryption"),
    ],
)
def test_options_that_a_source_cannot_give_are_refused(source, options, reason) -> None:
    with pytest.raises(DefinitionError, match=reason):
        shop(source, **options)
