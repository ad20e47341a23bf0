"""A web route shows a job, or a list of jobs."""

from datetime import datetime

import httpx
import pytest
from fastapi import FastAPI
from flask import Flask

from tidelog import App, Instant, JobContext, Settings, Signal
from tidelog.encryption import DataKeyErased, Encryption, Keys
from tidelog.testing import Harness

KEYS = Keys({"key": bytes(range(32))})


def echo(text: str) -> dict[str, str]:
    return {"echo": text}


@pytest.mark.parametrize("kind", ["plain", "encrypted", "large"])
async def test_fastapi_and_flask_return_jobs(kind):
    app = App(Settings(large_values="postgres"), encryption=Encryption(KEYS) if kind == "encrypted" else None)
    handler, text = app.job("echo")(echo), "Zoë" * (30_000 if kind == "large" else 1)
    async with Harness(app) as h:
        job_id = await h.enqueue(handler.job(text), tags=["a", {"b": "c"}], signal=Signal("paid"))
        await h.client.signal("paid", {"cents": 2**70})
        job, [item] = await h.client.wait(job_id), (await h.client.jobs().page()).jobs

    def status() -> list[dict[str, object]]:
        return [job.to_json(), item.to_json()]

    api, web = FastAPI(), Flask(__name__)
    api.get("/")(web.get("/")(status))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as browser:
        shown, listed = (await browser.get("http://localhost/")).json()
    assert web.test_client().get("/").json == [shown, listed]
    assert (shown["payload"], shown["output"]) == ({"text": text}, {"echo": text})
    assert shown["signal"]["payload"] == {"cents": 2**70}
    assert shown["tags"] == listed["tags"] == ["a", {"b": "c"}]
    assert isinstance(item.at, Instant)
    assert datetime.fromisoformat(listed["at"]) == job.terminal_at.to_datetime() == h.now


async def test_an_erased_value_is_an_envelope_for_a_route_and_an_error_in_a_handler():
    app = App(encryption=Encryption(KEYS))
    handler = app.job("echo")(echo)

    @app.job("show")
    async def show(ctx: JobContext, job_id: str) -> None:
        job = await ctx.client.get(job_id)
        with pytest.raises(DataKeyErased):
            job.to_json()

    async with Harness(app, raise_failures=True) as h:
        job_id = await h.enqueue(handler.job("Zoë"), data_key="zoe", delay=60)
        await h.client.erase("zoe")
        job = await h.client.get(job_id)
        assert job.to_json()["payload"] == job.payload_value != {"text": "Zoë"}
        await h.call(show.job(job_id))
