"""Order keys, settings for keys and paused schedules, in the API and on the pages."""


def read_after(api, done, path):
    assert done.is_success, done.text
    return api.get(path, headers={"Tidelog-Position": done.headers["tidelog-position"]})


def test_keys_and_pauses_are_controlled_through_the_api_and_shown(site):
    with site.api("tenants", "all") as api, site.browser() as browser:
        settings = {"paused": True, "fair": True, "key_rate_limit": 5, "key_rate_window": 60}
        queue = "/api/v1/queues/tenants"
        shown = read_after(api, api.patch(queue, json={**settings, "pause_seconds": 3600}), queue).json()
        assert settings.items() <= shown.items()
        assert shown["paused_until"] > shown["paused_at"]
        for wrong in ({"paused": False, "pause_seconds": 1}, {"key_rate_burst": 1}, {"fair": "yes"}):
            assert api.patch(queue, json=wrong).status_code == 422, wrong
        job = {"wire_name": "w", "queue": "tenants", "concurrency_key": "<b>acme"}
        load = read_after(api, api.post("/api/v1/jobs", json=job), f"{queue}/load").json()
        assert (load["due"], load["demand"]) == (1, 0)
        page = browser.get("/queues/tenants").text
        for words in ("keys take turns", "<bdi>&lt;b&gt;acme</bdi>", "Paused until <time", "changed to on"):
            assert words in page

        unknown = {"wire_name": "unknown", "job_id": "greetings/stops", "order_key": "o", "expires_in": 600}
        assert api.post("/api/v1/jobs", json=unknown).status_code == 201
        assert site.installation.ended("greetings/stops")["state"] == "Quarantined"
        page = browser.get("/jobs/greetings/stops").text
        assert all(words in page for words in ("/actions/skip", "<dt>Order key", "<dt>Deadline"))
        results = [api.post("/api/v1/jobs/greetings/stops/skip").json()["result"] for _ in range(2)]
        assert results == ["Skipped", "NotSkippable"]

        schedule = "/api/v1/schedules/tenants/yearly"
        api.put(schedule, json={"cron": "0 0 1 1 *", "wire_name": "w", "expires_in": 90})
        assert read_after(api, api.post(f"{schedule}/pause"), f"{schedule}/next").json()["next"] == []
        assert "/actions/resume_schedule" in browser.get("/schedules/tenants/yearly").text
        resumed = read_after(api, api.post(f"{schedule}/resume"), schedule).json()
        assert (resumed["paused"], resumed["expires_in"]) == (False, 90)
        api.delete(schedule)
