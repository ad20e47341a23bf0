"""`App.observer`: invalid declarations are rejected at import, and the options choose events."""

from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import pytest

from tidelog import App, BadObserver, JobContext, ObserverContext, Retry, Transition
from tidelog.observer.errors import UnknownObserver
from tidelog.testing import Harness
from tidelog_events.instants import SECOND

if TYPE_CHECKING:
    import tidelog as typed_only


async def takes_transition(transition: Transition) -> None:
    """A handler."""


@pytest.mark.parametrize(
    ("observer_id", "options", "words"),
    [
        ("a/b", {}, "Use 1 to 100 characters"),
        (
            "a",
            {"states": ["Dead"]},
            "states of observer 'a': 'Dead' is not a state of a job. Use Scheduled, Await",
        ),
        ("a", {"states": "DeadLettered"}, "must be a list"),
        ("a", {"states": []}, "would get no event"),
        ("a", {"types": ["died"]}, "contain 'died', which is invalid"),
        ("a", {"queues": ["no queue"]}, "is not a queue name"),
        ("a", {"queue": "q", "queues": ["r"]}, "both queue and queues"),
        ("a", {"tags": [{"a": "b", "c": "d"}]}, "a tag is"),
        ("a", {"tags": [""]}, "a tag is"),
        ("a", {"start": "tomorrow"}, "use 'beginning', 'now' or a datetime"),
        ("a", {"start": datetime(2026, 1, 1)}, "has no time zone"),  # noqa: DTZ001  that is what is wrong
        ("a", {"retry": 3}, "retry is 3; write Retry"),
        ("a", {"timeout": 0}, "must be more than 0 s"),
    ],
)
def test_an_invalid_declaration_is_rejected(observer_id: str, options: dict[str, Any], words: str) -> None:
    with pytest.raises(BadObserver, match=words.replace("(", r"\(")):
        App().observer(observer_id, **options)(takes_transition)


def test_the_defaults_are_those_of_the_contract() -> None:
    app = App()
    app.observer("a")(takes_transition)
    [definition] = app.observers
    assert (definition.timeout, definition.start) == (30.0, "now")
    assert [definition.retry.is_exhausted(tries) for tries in (9, 10)] == [False, True]
    assert [definition.retry.delay_after(tries) // SECOND for tries in (1, 2, 3, 9)] == [2, 4, 8, 300]


def test_a_handler_with_other_parameters_is_rejected() -> None:
    def nothing() -> None: ...

    def two(_transition: Transition, _other: Transition) -> None: ...

    def by_name(*, transition: Transition) -> None: ...

    for handler in (nothing, two, by_name):
        with pytest.raises(BadObserver, match="must take the transition"):
            App().observer("a")(handler)


def test_a_generator_is_rejected() -> None:
    def yields(_transition: Transition) -> Iterator[int]:
        yield 1

    class Yields:
        async def __call__(self, _transition: Transition) -> AsyncIterator[int]:
            yield 1

    for handler in (yields, Yields()):
        with pytest.raises(BadObserver, match="contains `yield`"):
            App().observer("a")(handler)


def test_the_function_stays_unchanged_and_gets_what_it_declares() -> None:
    class Whole:
        async def __call__(self, ctx: ObserverContext) -> None: ...

    def both(transition: Transition, ctx: typed_only.ObserverContext, more: int = 1) -> None: ...

    app = App()
    assert app.observer("both")(both) is both
    app.observer("whole")(Whole())
    app.observer("plain")(takes_transition)
    assert {one.observer_id: (one.parameters, one.is_async) for one in app.observers} == {
        "both": (("transition", "context"), False),
        "whole": (("context",), True),
        "plain": (("transition",), True),
    }


def test_observers_have_different_ids_and_are_selected_by_them() -> None:
    app = App()
    for name in ("a", "b"):
        app.observer(name)(takes_transition)
    with pytest.raises(BadObserver, match="Two observers have the id 'a'"):
        app.observer("a")(lambda transition: None)  # noqa: ARG005  another one
    assert [one.observer_id for one in app.observers.select(["b"])] == ["b"]
    assert [one.observer_id for one in app.observers.select([])] == ["a", "b"]
    with pytest.raises(UnknownObserver, match=r"no observer 'c'\. It declares: a, b"):
        app.observers.select(["a", "c"])


@pytest.fixture
async def events() -> list[Transition]:
    """The events of a job that fails once, of a scheduled job, and of a queue."""
    app = App()

    @app.job("invoice", queue="billing", retry=Retry(delays=[1]))
    async def invoice(ctx: JobContext) -> None:
        ctx.add_tag("tried")
        if ctx.attempt == 1:
            raise ValueError

    app.schedule("images/nightly", "0 3 * * *", "resize", tags=["vip"])
    async with Harness(app) as h:
        await h.enqueue(invoice.job(), tags=[{"tenant": "acme"}], concurrency_key="acme")
        await h.advance(1)
        await h.pause("billing")
        await h.trigger_schedule("images/nightly")
        return h.transitions()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "enqueued leased retry_scheduled leased succeeded enqueued"),
        ({"states": ["Leased", "Succeeded"]}, "leased leased succeeded"),
        ({"states": ["Scheduled"], "wire_names": ["invoice"]}, "enqueued retry_scheduled"),
        ({"queue": "images"}, "enqueued"),
        ({"concurrency_keys": ["acme", "zenith"]}, "enqueued leased retry_scheduled leased succeeded"),
        ({"concurrency_keys": ["zenith"]}, ""),
        ({"types": ["queue_paused", "leased"], "queues": ["billing"]}, "leased leased queue_paused"),
        ({"types": ["queue_paused"], "states": ["Leased"]}, ""),
        ({"tags": ["tried", {"tenant": "acme"}]}, "retry_scheduled leased succeeded"),
        ({"types": ["schedule_triggered", "enqueued"], "tags": ["vip"]}, "enqueued"),
    ],
    ids=str,
)
def test_an_event_must_match_all_options(
    events: list[Transition], options: dict[str, Any], expected: str
) -> None:
    app = App()
    app.observer("a", **options)(takes_transition)
    [definition] = app.observers
    assert [event.TYPE for event in events if definition.filter.matches(event)] == expected.split()
