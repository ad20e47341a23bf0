"""The thread behind the synchronous client: it opens one client, on first use, and again after a failure."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
from tests.client.core_engine import PARTITIONS, REPLY_PARTITIONS, TOPICS, running_engine
from tests.log.memory import MemoryLog

from tidelog import Client, SyncClient
from tidelog.client.background import ClientThread
from tidelog.client.errors import ClientClosed
from tidelog.log.port import LogUnavailable


class Application:
    """Opens clients as `App.client` does, each on a new log with an engine."""

    def __init__(self):
        self.history = []
        self.failures = []
        self.reachable = threading.Event()
        self.reachable.set()
        self.thread = ClientThread(self.client)
        self.sync_client = SyncClient(self.thread.client, self.thread.close)

    def connect(self):
        """Blocks, as the lookup of a name does."""
        self.reachable.wait()
        if self.failures:
            raise self.failures.pop()
        return threading.current_thread().daemon

    @asynccontextmanager
    async def client(self):
        assert await asyncio.to_thread(self.connect), "the process would wait for this thread at its exit"
        async with MemoryLog() as log:
            await log.create_topics(TOPICS.specs(PARTITIONS, REPLY_PARTITIONS))
            async with running_engine(log.store), Client.open(log, TOPICS) as client:
                self.history.append("opened")
                yield client
        self.history.append("closed")


@pytest.fixture
def application():
    application = Application()
    yield application
    application.reachable.set()
    application.sync_client.close()


def test_threads_share_one_client_until_it_is_closed(application):
    client = application.sync_client
    client.close()
    assert application.history == []
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda key: client.enqueue("x", key=key), "ab")) == ["default/a", "default/b"]
    first = application.thread.client(30)
    client.close()
    assert application.history == ["opened", "closed"]
    with pytest.raises(ClientClosed, match="Nothing was sent"):
        first.wait_in_thread(first.enqueue("x"))
    client.enqueue("x")
    assert application.history == ["opened", "closed", "opened"]


def test_the_call_after_a_failed_connection_tries_again(application):
    application.failures.append(LogUnavailable("The log is away."))
    with pytest.raises(LogUnavailable, match="The log is away"):
        application.sync_client.enqueue("x")
    assert application.sync_client.enqueue("x", key="k") == "default/k"


def test_a_connection_continues_after_its_first_call_has_timed_out(application, monkeypatch):
    monkeypatch.setattr("tidelog.client.background.GRACE_SECONDS", 0)
    application.reachable.clear()
    with pytest.raises(LogUnavailable, match=r"could not connect to the log within 0\.01 s"):
        application.sync_client.enqueue("x", timeout=timedelta(seconds=0.01))
    application.reachable.set()
    application.sync_client.enqueue("x")
    assert application.history == ["opened"]
