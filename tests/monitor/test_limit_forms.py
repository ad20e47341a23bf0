"""The forms for the limits of a queue, in Chromium, with values typed key by key."""

import json

from playwright.sync_api import Locator, Page, expect
from tests.monitor.conftest import Site


def field(tab: Page, label: str) -> Locator:
    return tab.locator(".limits").get_by_label(label, exact=True)


def type_over(tab: Page, label: str, text: str) -> None:
    field(tab, label).select_text()
    tab.keyboard.type(text)


def send(tab: Page, label: str) -> str:
    """Press Enter in a field, and return the answer."""
    with tab.expect_navigation():
        field(tab, label).press("Enter")
    return tab.locator("#notice").inner_text()


def stored(site: Site, queue: str, *names: str) -> list[object]:
    [found] = [each for each in json.loads(site.run("queues", "--json"))["queues"] if each["queue"] == queue]
    return [found[name] for name in names]


def test_a_limit_is_stored_as_typed_or_refused_with_the_cause(site: Site, tab: Page) -> None:
    site.run("limit", "typed", "7")
    site.run("queues")  # waits for the tables
    tab.goto("/queues/typed")
    for text, shown, rate in (
        ("100/min", "100/min", [100, 60, 7]),
        ("20/10s", "20/10s", [20, 10, 7]),
        ("0.5/s", "1/2s", [1, 2, 1]),
        ("5/s burst 5", "5/s burst 5", [5, 1, 5]),
        ("3 / .5s", "3/0.5s", [3, 0.5, 2]),
        ("1/1234567s", "1/1234567s", [1, 1_234_567, 1]),
        ("9/30d --burst 2", "9/30d burst 2", [9, 2_592_000, 2]),
        ("None", "none", [None, None, None]),
    ):
        type_over(tab, "Rate", text)
        assert send(tab, "Rate").endswith(f" to {shown}.")
        assert stored(site, "typed", "rate_limit", "rate_window", "rate_burst") == rate
    for label, text, cause in (
        ("Jobs at once", "o", "8 or none"),
        ("Jobs at once", "2,5", "8 or none"),
        ("Jobs at once", "1O0", "8 or none"),
        ("Jobs at once", " ", "8 or none"),
        ("Jobs at once", "0", "the limit must be"),
        ("Rate", "100", "100/min"),
        ("Rate", "1/9999d", "must be at most"),
    ):
        type_over(tab, label, text)
        answer = send(tab, label)
        assert answer.startswith(f"Nothing was stored. {label} cannot be {text!r}: ")
        assert cause in answer
    assert stored(site, "typed", "concurrency_limit", "rate_limit") == [7, None]
    type_over(tab, "Jobs at once", "05")
    assert send(tab, "Jobs at once") == "Jobs at once: changed from 7 to 5."
    tab.get_by_role("button", name="Turn on").click()
    expect(tab.locator("#notice")).to_have_text("Fair turns: changed from off to on.")


def test_a_form_changes_only_what_the_user_changed(site: Site, tab: Page) -> None:
    site.run("rate", "bursts", "600/min", "--burst", "5")
    site.run("queues")  # waits for the tables
    tab.goto("/queues/bursts")
    assert send(tab, "Rate") == "Rate: 600/min burst 5, as before."
    assert field(tab, "Rate").evaluate("input => input.scrollWidth <= input.clientWidth")
    expect(tab.locator(".changes li")).to_have_count(1)
    type_over(tab, "Rate", "300/min burst 5")
    assert send(tab, "Rate") == "Rate: changed from 600/min burst 5 to 300/min burst 5."

    type_over(tab, "Rate", "200/min")
    tab.get_by_role("heading", name="Limits").click()  # the field loses the focus
    site.run("rate", "bursts", "1/min")
    site.run("limit", "bursts", "3")
    expect(field(tab, "Jobs at once")).to_have_value("3")
    expect(field(tab, "Rate")).to_have_value("200/min")
    assert send(tab, "Rate") == "Nothing was stored. Rate had been changed to 1/min meanwhile."
    assert stored(site, "bursts", "rate_limit") == [1]
