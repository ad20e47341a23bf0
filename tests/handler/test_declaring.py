"""Declaring schedules on an `App`."""

from datetime import timedelta
from typing import Any

import pytest

from tidelog import App, CatchUp, InvalidCommand, Retry, Schedule, daily
from tidelog.client.building.job_options import ScheduleOptions
from tidelog.handler.signature import DefinitionError
from tidelog_events.instants import SECOND, Micros
from tidelog_events.retry import RetryPolicy

app = App()


@app.job("send-invoice", queue="billing", retry=Retry(max_attempts=3, delays=[1]))
async def send_invoice(order_id: str) -> None:
    """Does nothing: it is only described."""


JOB = send_invoice.job(order_id="all")


def test_all_options_are_in_the_command() -> None:
    declaring = App()
    schedule = declaring.schedule(
        "billing/nightly",
        daily("03:00"),
        JOB,
        time_zone="Europe/Berlin",
        catch_up="Coalesce",
        no_overlap=True,
        tags=["red", ("tenant", "acme"), {"tenant": "acme"}],
    )
    assert list(declaring.schedules) == [schedule]
    command = schedule.command(actor="ann", command_id="c")
    assert (command.schedule_id, command.cron) == ("billing/nightly", "0 3 * * *")
    assert (command.time_zone, command.wire_name) == ("Europe/Berlin", "send-invoice")
    assert (command.actor, command.command_id) == ("ann", "c")
    assert command.payload == b'{"order_id":"all"}'
    assert command.tags == ("red", ("tenant", "acme"))
    assert command.retry == RetryPolicy(3, (Micros(SECOND),))
    assert (command.catch_up, command.no_overlap) == (CatchUp.COALESCE, True)


def test_a_name_stands_for_its_fields() -> None:
    names = ["@hourly", "@daily", "@midnight", "@weekly", "@monthly", "@yearly", " @Annually "]
    assert [App().schedule("billing/a", name, JOB).command().cron for name in names] == [
        *("0 * * * *", "0 0 * * *", "0 0 * * *", "0 0 * * 0", "0 0 1 * *", "0 0 1 1 *", "0 0 1 1 *")
    ]


def test_defaults_are_those_of_the_contract() -> None:
    command = App().schedule("any/where", "0 3 * * *", "resize", {"w": 80}, retry=Retry(2)).command()
    assert (command.time_zone, command.catch_up, command.no_overlap) == ("UTC", CatchUp.COALESCE, False)
    assert (command.payload, command.retry.max_attempts) == (b'{"w":80}', 2)


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"cron": "0 3 * *"}, "cron"),
        ({"cron": "60 * * * *"}, "minute"),
        ({"cron": "0 0 30 2 *"}, "never fires"),
        ({"cron": "@every 5m"}, "every(minutes=5)"),
        ({"cron": "0 5 * * * Europe/Amsterdam"}, "pass time_zone='Europe/Amsterdam'"),
        ({"cron": "0 0 5 * * * UTC"}, "pass time_zone='UTC'"),
        (
            {"cron": "CRON_TZ=Asia/Tokyo 0 5 * * *"},
            "Remove 'CRON_TZ=Asia/Tokyo', and pass time_zone='Asia/Tokyo'",
        ),
        ({"cron": "TZ=Asia/Tokyo @daily"}, "pass time_zone='Asia/Tokyo'"),
        ({"cron": "*/5 2 * 3 0L", "time_zone": "Europe/Berlin"}, "never fires in Europe/Berlin"),
        ({"time_zone": "Europe/Berlim"}, "time_zone 'Europe/Berlim' is not in the IANA"),
        ({"time_zone": "+02:00"}, "is an offset, not a time zone"),
        ({"schedule_id": "nightly"}, "schedule_id"),
        ({"schedule_id": "billing/a b"}, "schedule_id"),
        ({"catch_up": "All"}, "catch_up"),
        ({"no_overlap": "yes"}, "no_overlap"),
        ({"tags": [""]}, "tags"),
        ({"job": "x" * 129}, "wire_name"),
    ],
)
def test_mistakes_are_found_at_the_declaration(wrong: dict[str, Any], said: str) -> None:
    right: dict[str, Any] = {"schedule_id": "billing/nightly", "cron": "0 3 * * *", "job": JOB}
    with pytest.raises(DefinitionError, match=r"^The schedule '.*' cannot be declared: ") as refused:
        App().schedule(**{**right, **wrong})
    assert said in str(refused.value)
    with pytest.raises(InvalidCommand):
        Schedule(**{**right, **wrong})


def test_the_job_must_fit_the_schedule() -> None:
    with pytest.raises(DefinitionError, match=r"payload .*65536"):
        App().schedule("q/s", "0 3 * * *", "x", "p" * 65_535)
    with pytest.raises(DefinitionError, match="Call the schedule billing/nightly, or declare the job with"):
        App().schedule("reports/nightly", "0 3 * * *", JOB)
    with pytest.raises(ValueError, match="already has a payload"):
        App().schedule("billing/nightly", "0 3 * * *", JOB, {"order_id": "7"})


def test_duplicate_id_is_rejected() -> None:
    declaring = App()
    declaring.schedule("billing/nightly", "0 3 * * *", JOB)
    with pytest.raises(DefinitionError, match=r"'billing/nightly' is declared twice: as '0 3 .* '0 4 "):
        declaring.schedule("billing/nightly", "0 4 * * *", JOB)
    assert [schedule.cron for schedule in declaring.schedules] == ["0 3 * * *"]
    assert "billing/nightly" in declaring.schedules


def test_app_name_must_be_printable() -> None:
    assert App(name="shop").name == "shop"
    for name in ("", "a\nb", "x" * 101):
        with pytest.raises(DefinitionError, match="The App name"):
            App(name=name)


def test_an_equal_declaration_is_accepted() -> None:
    declaring = App()
    declaring.schedule(
        "q/s", "@hourly", "x", {"a": 1, "b": {"c": 2, "d": 3}}, tags=[("k", "v")], expires_in=60
    )
    declaring.schedule(
        "q/s",
        "0 * * * *",
        "x",
        {"b": {"d": 3, "c": 2}, "a": 1},
        tags=[{"k": "v"}],
        expires_in=timedelta(minutes=1),
        catch_up="Coalesce",
    )
    assert len(declaring.schedules) == 1


CHANGES = {
    "cron": ("0 4 * * *", "cron '0 4 * * *' instead of '0 3 * * *'"),
    "job": ("y", "wire_name 'y' instead of 'x'"),
    "payload": ({"a": True, "b": "hunter2", "same": 0}, "a payload that differs in 'a', 'b'"),
    "time_zone": ("Asia/Tokyo", "time_zone 'Asia/Tokyo' instead of 'UTC'"),
    "catch_up": (CatchUp.SKIP, "catch_up 'Skip' instead of 'Coalesce'"),
    "no_overlap": (True, "no_overlap True instead of False"),
    "tags": (["red"], "tags ['red'] instead of []"),
    "retry": (Retry(2), "retry {'max_attempts': 2"),
    "priority": (4, "priority 4 instead of 2"),
    "concurrency_key": ("acme", "concurrency_key 'acme' instead of None"),
    "expires_in": (5, "expires_in 5 instead of 60"),
    "cancel_at_deadline": (True, "cancel_at_deadline True instead of False"),
}


@pytest.mark.parametrize("option", ["cron", "job", "payload", *ScheduleOptions.__annotations__])
def test_a_different_declaration_is_refused_with_its_difference(option: str) -> None:
    declaring = App()
    first = {"cron": "0 3 * * *", "job": "x", "payload": {"a": 1, "same": 0}, "expires_in": 60}
    value, said = CHANGES[option]
    declaring.schedule("q/s", **first)
    with pytest.raises(DefinitionError) as refused:
        declaring.schedule("q/s", **{**first, option: value})
    assert f"again with {said}" in str(refused.value)
    assert "hunter2" not in str(refused.value)


def test_payloads_that_are_no_objects_are_compared_too() -> None:
    declaring = App()
    declaring.schedule("q/s", "@daily", "x", [1])
    declaring.schedule("q/s", "@daily", "x", (1,))
    with pytest.raises(DefinitionError, match="again with another payload"):
        declaring.schedule("q/s", "@daily", "x", [True])
