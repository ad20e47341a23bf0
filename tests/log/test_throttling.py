"""The pauses that a quota demands extend the timeouts for a while."""

from types import SimpleNamespace

from tidelog.log import traffic
from tidelog.log.kafka.throttling import Throttling


def test_a_long_pause_is_forgotten_although_short_ones_continue(monkeypatch):
    now = 0.0
    monkeypatch.setattr(traffic, "time", SimpleNamespace(monotonic=lambda: now))
    seen, counted = traffic.Traffic(), []
    seen.note_throttle(120)
    for _ in range(8):
        now += 30
        seen.note_throttle(0.5)
        counted.append(seen.throttle_seconds)
    now += 61
    assert [*counted, seen.throttle_seconds] == [*[120] * 5, *[0.5] * 3, 0]


def test_a_pause_of_milliseconds_is_not_reported(caplog):
    seen = traffic.Traffic()
    Throttling(seen).note("shop", 1, "Fetch request", 0.003)
    assert (caplog.text, seen.throttle_seconds) == ("", 0)


def test_short_pauses_that_add_up_are_reported_once(caplog):
    seen = traffic.Traffic()
    throttling = Throttling(seen)
    for _ in range(1_000):
        throttling.note("shop", 1, "Produce request", 0.02)
    assert (caplog.text.count("A quota throttles the client.id 'shop'"), seen.throttle_seconds) == (1, 0)
    assert "have taken 5 s within a minute" in caplog.text
