"""The pages of the job types, and their form that enqueues a job."""

import re

import pytest
from playwright.sync_api import Page, expect
from tests.monitor.conftest import Site
from tests.providers.waiting import wait_until

GREET = "/job-types/greetings/greet"


@pytest.fixture(scope="module", autouse=True)
def declared(site: Site) -> None:
    with site.api("types", "view") as api:
        wait_until(lambda: all(api.get(each).is_success for each in (GREET, "/job-types/naps/nap")))


def test_a_user_sees_the_types_of_their_queues_and_the_forms_that_they_may_send(site: Site) -> None:
    with site.api("greeter", "view:greetings enqueue:greet@greetings") as user:
        listed = re.findall(r'href="/job-types/(\w+)/', user.get("/job-types").text)
        assert set(listed) == {"greetings"}
        assert re.findall(r"<bdi>(\w+)", user.get("/job-types?search=GREE").text) == ["greet"]
        assert "<textarea" in user.get(GREET).text
        assert "<textarea" not in user.get("/job-types/greetings/twice").text
        assert user.get("/job-types/naps/nap").status_code == 403
        assert user.get("/job-types/greetings/nap").status_code == 404


def test_the_page_of_a_type_shows_the_fields_of_its_models(tab: Page) -> None:
    tab.goto("/job-types/greetings/twice")
    expect(tab.locator("main")).to_contain_text("suffix Suffix, optional")
    expect(tab.locator("h2:has-text('Suffix') + ul")).to_have_text("words array of string")


def test_going_back_to_a_refused_form_shows_the_form(tab: Page) -> None:
    tab.goto(GREET)
    tab.get_by_label("Arguments, as JSON").fill("{")
    tab.get_by_role("button", name="Enqueue").click()
    expect(tab.get_by_role("alert")).to_contain_text("not JSON")
    tab.wait_for_load_state()
    tab.goto("/job-types")
    tab.go_back()
    expect(tab.get_by_label("Arguments, as JSON")).to_be_visible()


def test_the_form_keeps_what_was_typed_and_enqueues_once(site: Site, tab: Page) -> None:
    tab.goto("/job-types")
    tab.get_by_role("link", name="greet", exact=True).click()
    arguments, button = tab.get_by_label("Arguments, as JSON"), tab.get_by_role("button", name="Enqueue")
    for typed, cause in (('{"name": </textarea>}', "not JSON"), ('{"nmae": "by hand"}', "'name'")):
        arguments.fill(typed)
        button.click()
        expect(tab.get_by_role("alert")).to_contain_text(cause)
        expect(arguments).to_have_value(typed)
    arguments.fill('{"name": "by hand"}')
    form = tab.evaluate("Object.fromEntries(new FormData(document.querySelector('.enqueue')))")
    button.click()
    expect(tab.locator("#notice")).to_have_text("Enqueued.")
    for payload in (form["payload"], '{"name": "edited"}'):
        again = tab.request.post(GREET, form=form | {"payload": payload}, headers={"Origin": site.address})
        assert again.url == tab.url
        assert "had already enqueued this job" in again.text()
    with site.api("by-hand", "all") as api:
        job = api.get(f"/api/v1/jobs/greetings/{form['key']}?wait=50").json()
        assert job["output"] == "hello by hand"
