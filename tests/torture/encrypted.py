"""The encrypted part of the load: one queue, with a client and a worker of its own.

The data keys are known in advance, so that the audit can decrypt by the contract.
"""

import json
from hashlib import sha256
from typing import Final

import asyncpg
from tests.values.encryption import contract

from tidelog.encryption import Encryption, Keys
from tidelog_events.identity import QueueName

QUEUE: Final = QueueName("torture-encrypted")
SUFFIX: Final = "-encrypted"
"""Ends the wire names of its jobs, because a job type is either encrypted or not."""
SWITCH: Final = "TORTURE_ENCRYPTED"
"""The environment variable that turns on the encryption of a worker."""

_KEY: Final = sha256(b"torture").digest()
DATA_KEYS: Final = {f"user-{number}": sha256(bytes([number])).digest() for number in range(20)}


def encryption() -> Encryption:
    """Its cache is short, so that workers need the key store during faults."""
    return Encryption(Keys({"torture": _KEY}), cache=1)


async def store_data_keys(dsn: str) -> None:
    """Put the data keys into their table."""
    rows = [
        (name, json.dumps(contract.encrypt(_KEY, "torture", key, f"data_key:{name}", "", "")))
        for name, key in DATA_KEYS.items()
    ]
    connection = await asyncpg.connect(dsn)
    try:
        await connection.executemany("INSERT INTO tidelog.data_keys (name, wrapped) VALUES ($1, $2)", rows)
    finally:
        await connection.close()


def plain(text: bytes, field: str, queue: str, wire_name: str) -> bytes:
    """A stored value. In the encrypted queue, it fails unless that is an envelope for this place."""
    if queue != QUEUE:
        return text
    key = DATA_KEYS.get(json.loads(text).get("data_key"), _KEY)
    return contract.decrypt(key, text, field, queue, wire_name)
