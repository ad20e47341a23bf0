"""Streams of events: they share the log's readers, are limited in number, and end with their access."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from uuid import uuid4

import httpx
import orjson
import pytest
from tests.monitor.test_access import SAME_SITE, csrf_of

from tidelog.cli.admin import initialise
from tidelog.log.port import NewRecord
from tidelog.monitor.serving import serve_monitor
from tidelog.runtime.connections import open_log
from tidelog.settings import Settings

EVENTS = "/api/v1/events"


@pytest.fixture
def log_address(request):
    kind = getattr(request, "param", "postgres")
    return {"log": f"kafka://{request.getfixturevalue('kafka').address}"} if kind == "kafka" else {}


@pytest.fixture
async def settings(postgres_dsn, access_file, log_address):
    settings = Settings.model_validate(
        {
            "postgres": postgres_dsn,
            "partitions": 2,
            "prefix": f"test-{uuid4().hex}",
            "monitor_access": str(access_file.path),
            **log_address,
        }
    )
    await initialise(settings)
    return settings


@asynccontextmanager
async def served(settings, token=None):
    """A client of a new monitor that listens."""
    headers = SAME_SITE if token is None else {"Authorization": f"Bearer {token}"}
    async with serve_monitor(settings, "127.0.0.1", 0, user="ann") as monitor:
        stop = asyncio.Event()
        running = asyncio.create_task(monitor.run(stop))
        try:
            address = f"http://127.0.0.1:{monitor.port}"
            limits = httpx.Limits(keepalive_expiry=1)  # by default it would end just when the server's does
            async with httpx.AsyncClient(
                base_url=address, headers=headers, timeout=30, limits=limits
            ) as client:
                yield client
        finally:
            stop.set()
            await running


async def numbers(lines, count):
    """The numbers of the next events, by queue."""
    found = {}
    while count:
        if (line := await anext(lines)).startswith("data: "):
            event = orjson.loads(line.removeprefix("data: "))
            found.setdefault(event["queue"], []).append(event["n"])
            count -= 1
    return found


@pytest.mark.parametrize("log_address", ["postgres", "kafka"], indirect=True)
async def test_streams_share_two_readers_and_miss_nothing(settings, access_file, monkeypatch):
    monkeypatch.setattr("tidelog.monitor.api.feed._KEPT_BYTES", 20_000)  # so that streams fall behind
    monkeypatch.setattr("tidelog.monitor.api.feed._BATCH_BYTES", 7_000)
    token = access_file.add_token("bot", "view", None)
    async with open_log(settings) as log, served(settings, token) as api, AsyncExitStack() as stack:
        readers, open_reader = [], type(log).reader

        async def counted(*arguments):
            readers.append(await open_reader(*arguments))
            return readers[-1]

        monkeypatch.setattr(type(log), "reader", counted)
        writer = await log.writer(uuid4().hex)

        async def append(each):
            events = [{"type": "enqueued", "queue": f"q{n % 2}", "n": n, "error": "x" * 300} for n in each]
            topic = settings.topics.transitions
            records = [NewRecord(topic, event["n"] % 2, None, orjson.dumps(event)) for event in events]
            await writer.append([*records, NewRecord(topic, 0, None, b"no event")], timeout=30)

        async def connect(headers):
            lines = (
                await stack.enter_async_context(api.stream("GET", EVENTS, headers=headers))
            ).aiter_lines()
            assert (await anext(lines)).startswith("id: ")
            return lines

        def expected(start, end):
            return {"q0": list(range(start, end, 2)), "q1": list(range(start + 1, end, 2))}

        new = [await connect({}) for _ in range(4)]
        await append(range(4))
        assert [await numbers(lines, 4) for lines in new] == [expected(0, 4)] * 4
        await append(range(4, 200))
        old = [await connect({"Last-Event-ID": "0-0,1-0"}) for _ in range(2)]
        await append(range(200, 204))
        assert [await numbers(lines, 200) for lines in new] == [expected(4, 204)] * 4
        assert [await numbers(lines, 204) for lines in old] == [expected(0, 204)] * 2
        assert len(readers) == 2


@pytest.mark.parametrize(
    ("query", "first"), [("", "enqueued"), ("?type=worker_left&type=enqueued", "worker_left")]
)
async def test_an_event_without_a_queue_is_sent_only_by_its_type(settings, access_file, query, first):
    events = [{"type": "worker_left", "worker_id": "w"}, {"type": "enqueued", "queue": "q"}]
    records = [NewRecord(settings.topics.transitions, 0, None, orjson.dumps(event)) for event in events]
    async with open_log(settings) as log, served(settings, access_file.add_token("bot", "view", None)) as api:
        await (await log.writer(uuid4().hex)).append(records, timeout=30)
        async with api.stream("GET", EVENTS + query, headers={"Last-Event-ID": "0-0"}) as stream:
            line = await anext(each async for each in stream.aiter_lines() if each.startswith("data: "))
    assert orjson.loads(line.removeprefix("data: "))["type"] == first


async def test_streams_beyond_the_limits_are_refused(settings, access_file, monkeypatch):
    monkeypatch.setattr("tidelog.monitor.streams.MAX_STREAMS", 3)
    monkeypatch.setattr("tidelog.monitor.streams.MAX_USER_STREAMS", 2)
    ann, bob = ({"Authorization": f"Bearer {access_file.add_token(name, 'view', None)}"} for name in "ab")
    async with served(settings) as api:
        async with AsyncExitStack() as stack:
            for user, count, said in ((ann, 2, "a has 2 open streams"), (bob, 1, "monitor has 3 open")):
                for _ in range(count):
                    await stack.enter_async_context(api.stream("GET", EVENTS, headers=user))
                for address in (EVENTS, "/queues?_live=1"):
                    refused = await api.get(address, headers=user)
                    assert (refused.status_code, said in refused.json()["detail"]) == (503, True)
        async with asyncio.timeout(30):  # until the monitor has noticed that they are closed
            while (await api.head(EVENTS, headers=ann)).status_code != 200:
                pass


async def test_streams_end_when_their_access_is_taken_away(settings, access_file):
    tokens = {name: access_file.add_token(name, "view sensitive", None) for name in ("kept", "less", "gone")}
    async with served(settings) as client, AsyncExitStack() as stack:

        async def connect(address, name=None):
            headers = {} if name is None else {"Authorization": f"Bearer {tokens[name]}"}
            response = await stack.enter_async_context(client.stream("GET", address, headers=headers))
            assert response.status_code == 200
            return asyncio.create_task(response.aread())

        await client.post("/sign-in", data={"token": tokens["kept"]})
        kept = await connect(EVENTS, "kept")
        ending = [
            await connect(address, name)
            for address in (EVENTS, "/queues?_live=1")
            for name in ("less", "gone", None)
        ]
        await client.post("/sign-out", data={"csrf": csrf_of(await client.get("/sign-in"))})
        rules = access_file.path.read_text(encoding="utf-8").partition("[tokens.gone]")[0]
        rules = rules.replace('less]\nscopes = "view sensitive"', 'less]\nscopes = "view"')
        access_file.path.write_text(rules, encoding="utf-8")
        async with asyncio.timeout(20):
            await asyncio.gather(*ending)
        assert not kept.done()
        kept.cancel()
        await asyncio.wait([kept])


async def test_a_copy_of_a_cookie_is_void_after_the_sign_out_at_every_monitor(settings, access_file):
    form = {"token": access_file.add_token("ann", "all", None)}
    async with served(settings) as browser, served(settings) as other:
        copies = []
        for _ in range(3):  # each sign-in ends the session before it
            await browser.post("/sign-in", data=form)
            form["csrf"] = csrf_of(await browser.get("/sign-in"))
            copies.append({"Cookie": "; ".join(f"{name}={value}" for name, value in browser.cookies.items())})
            assert (await other.get("/api/v1/me", headers=copies[-1])).status_code == 200
        await browser.post("/sign-out", data=form)
        async with served(settings) as restarted:
            for monitor in (browser, other, restarted):
                for copy in copies:
                    assert (await monitor.get("/api/v1/me", headers=copy)).status_code == 401
