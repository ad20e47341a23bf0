"""A log, an engine and a client."""

from collections.abc import AsyncIterator

import pytest
from tests.client.core_engine import (
    PARTITIONS,
    REPLY_PARTITIONS,
    TOPICS,
    CoreEngine,
    ProbedLog,
    running_engine,
)
from tests.client.read_models import read_model  # noqa: F401

from tidelog.client.client import Client


@pytest.fixture
async def log() -> AsyncIterator[ProbedLog]:
    """A log that records appends and can fail."""
    async with ProbedLog() as log:
        await log.create_topics(TOPICS.specs(PARTITIONS, REPLY_PARTITIONS))
        yield log


@pytest.fixture
async def engine(log: ProbedLog) -> AsyncIterator[CoreEngine]:
    """An engine that reads the log."""
    async with running_engine(log.store) as engine:
        yield engine


@pytest.fixture
async def client(log: ProbedLog) -> AsyncIterator[Client]:
    """A client. Tests that need replies also ask for `engine`."""
    async with Client.open(log, TOPICS) as client:
        yield client
