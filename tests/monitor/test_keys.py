"""The controls of single concurrency keys, through the HTTP API and in Chromium."""

import json

from playwright.sync_api import Page, expect
from tests.monitor.conftest import Site

KEY = "<b>a/b</b> & c"


def stored(site: Site, queue: str, key: str) -> dict:
    return json.loads(site.run("keys", queue, "--key", key, "--json"))["keys"][0]


def test_the_api_changes_and_lists_a_key(site: Site) -> None:
    with site.api("plans", "view queues enqueue") as api:

        def change(path: str, **body):
            response = api.patch(f"/api/v1{path}", params={"key": KEY}, json=body)
            if position := response.headers.get("Tidelog-Position"):
                api.headers["Tidelog-Position"] = position
            return response

        for _ in range(3):
            api.post("/api/v1/jobs", json={"wire_name": "w", "queue": "api-keys", "concurrency_key": KEY})
        rate = {"limit": 5, "window_seconds": 1, "burst": 5}
        assert change("/queues/api-keys/keys", rate="0.5/s").status_code == 200
        [key] = api.get("/api/v1/queues/api-keys/keys").json()["keys"]
        assert key["rate"] == {"limit": 1, "window_seconds": 2, "burst": 1}
        assert change("/queues/api-keys/keys", limit=2, rate=rate).status_code == 200
        assert api.get("/api/v1/queues/api-keys/load").json()["demand"] == 2
        for body in (
            {},
            {"limit": 0},
            {"rate": "5"},
            {"weight": 0, "paused": True},
            {"limit": 9, "paused": True, "pause_seconds": 0},
        ):
            assert change("/queues/api-keys/keys", **body).status_code == 422
        assert change("/keys", limit=1).status_code == 422
        assert change("/keys", paused=True).json() == {"still_paused": []}
        [key] = api.get("/api/v1/queues/api-keys/keys").json()["keys"]
        assert [key[name] for name in ("key", "due", "limit", "rate")] == [KEY, 3, 2, rate]
        assert [(each["queue"], each["paused_by"]) for each in key["pauses"]] == [("*", "plans (api)")]
        assert KEY in [each["key"] for each in api.get("/api/v1/keys").json()["keys"]]
        load = api.get("/api/v1/queues/api-keys/load").json()
        assert (load["demand"], load["oldest_due_seconds"]) == (0, 0)
        assert change("/queues/api-keys/keys", paused=False).json() == {"still_paused": ["*"]}
        change("/keys", paused=False)
        assert api.get("/api/v1/queues/api-keys/load").json()["demand"] == 2


def test_a_token_for_one_queue_cannot_pause_a_key_in_all(site: Site) -> None:
    with site.api("one-queue", "view:own-keys queues:own-*") as api:
        pause = {"params": {"key": "acme"}, "json": {"paused": True}}
        assert api.patch("/api/v1/queues/own-keys/keys", **pause).status_code == 200
        assert api.patch("/api/v1/queues/other/keys", **pause).status_code == 403
        assert api.patch("/api/v1/keys", **pause).status_code == 403
        assert api.get("/api/v1/keys").status_code == 403


def test_a_list_under_the_mouse_keeps_its_keys_and_a_pasted_key_is_found(site: Site, tab: Page) -> None:
    for key in "abc":
        site.run("keys", "hovered", "--key", key, "--limit", "1")
    site.run("queues")  # waits for the tables
    tab.goto("/queues/hovered")
    rows = tab.locator("[data-rows=keys] tbody tr")
    rows.first.hover()
    site.run("keys", "hovered", "--key", "c", "--limit", "7")
    expect(rows.last).to_contain_text("Limit 7")
    expect(rows.locator("th")).to_have_text(["a", "b", "c"])
    tab.get_by_label("Key", exact=True).fill("c ")
    tab.get_by_role("button", name="Show").click()
    expect(tab.locator(".key-controls").get_by_label("Jobs at once")).to_have_value("7")


def test_the_page_of_a_queue_lists_keys_and_changes_one(site: Site, tab: Page) -> None:
    site.run("fair", "page-keys", "on")
    site.run("enqueue", "w", "--queue", "page-keys", "--concurrency-key", KEY)
    site.run("queues")  # waits for the tables
    tab.goto("/queues/page-keys")
    tab.get_by_role("link", name=KEY, exact=True).click()
    card, row = tab.locator(".key-controls"), tab.locator("[data-rows=keys] tbody tr")

    def send(label: str, text: str) -> str:
        card.get_by_label(label).fill(text)
        with tab.expect_navigation():
            card.get_by_label(label).press("Enter")
        return tab.locator("#notice").inner_text()

    assert send("Rate", "100/min burst 10") == f"Rate of {KEY}: changed from none to 100/min burst 10."
    assert send("Weight", "3") == f"Weight of {KEY}: changed from 1 to 3."
    assert send("Jobs at once", "1O").startswith(f"Nothing was stored. Jobs at once of {KEY} cannot be '1O'")
    assert send("Pause in this queue for", "soon").startswith("Nothing was paused")
    assert send("Pause in this queue for", "1h") == f"{KEY} is paused in page-keys for at least 1 h."
    expect(row).to_contain_text("Rate 100/min burst 10, weight 3")
    found = stored(site, "page-keys", KEY)
    assert (found["limit"], found["weight"], len(found["pauses"])) == (None, 3, 1)

    card.get_by_label("Weight").fill("7")
    site.run("keys", "page-keys", "--key", KEY, "--weight", "2")
    expect(row).to_contain_text("weight 2")
    assert send("Weight", "7") == f"Nothing was stored. Weight of {KEY} had been changed to 2 meanwhile."
    site.run("keys", "--all-queues", "--key", KEY, "--pause")
    expect(row).to_contain_text("Paused in all queues")
    card.locator("form", has_text="Paused in all queues").get_by_role("button").click()
    expect(tab.locator("#notice")).to_contain_text("Another pause still holds its jobs in page-keys.")
    assert [each["queue"] for each in stored(site, "page-keys", KEY)["pauses"]] == ["page-keys"]

    tab.goto("/audit?action=set_key")
    newest = tab.locator("[data-rows=changes] tbody tr").first
    expect(newest).to_contain_text("weight 3 to limit none, rate 100/min burst 10, weight 2")
    newest.get_by_role("link", name=KEY).click()
    expect(card.get_by_label("Weight")).to_have_value("2")


def test_the_row_of_a_key_leads_to_its_jobs(site: Site, tab: Page) -> None:
    for name, key in (("own", KEY), ("other", "globex")):
        site.run("enqueue", "greet", "--queue", "customers", "--key", name, "--concurrency-key", key)
    site.run("queues")  # waits for the tables
    tab.goto("/queues/customers")
    tab.get_by_role("link", name=f"List the jobs of {KEY}").click()
    expect(tab.get_by_role("textbox", name="Concurrency key")).to_have_value(KEY)
    expect(tab.locator("tr[id^=job-]")).to_have_id("job-customers/own")
    tab.get_by_role("link", name="Cancel …").click()
    expect(tab.locator("main")).to_contain_text("1 job")
