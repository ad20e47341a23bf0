"""Measures what encryption adds to a job with a payload of 1 KB: no log, no processes."""

import os
import time
from typing import Final

from bench.figures import Figure, MeasureFailed
from tidelog import NewJob
from tidelog.client.sending.encoding import encoded_jobs
from tidelog.encryption import Encryption, Keys
from tidelog.values.codec import ValueCodec
from tidelog.values.data_keys import MemoryDataKeys
from tidelog.values.envelope import Envelope, Place

_FIGURES: Final = {
    None: Figure("Encrypt and decrypt 1 KB", "CPU µs", target=50),
    "user-1": Figure("The same with a data key, without the wait for its store", "CPU µs", target=50),
}


async def _no_engine(*_: object) -> None:
    """No job here is a member of a batch, so no key is looked up."""


async def encryption(jobs: int) -> dict[Figure, float]:
    """Encrypt payloads as `enqueue_many` does, and decrypt each as a worker does."""
    codec = ValueCodec(MemoryDataKeys(), Encryption(Keys({"bench": os.urandom(32)})))
    values = {}
    for data_key, figure in _FIGURES.items():
        job = NewJob("noop", {"text": "x" * 1_013}, data_key=data_key)
        began = time.process_time()
        encrypted = await encoded_jobs(codec, [job] * jobs, None, _no_engine, 10.0)
        seconds = time.process_time() - began
        envelopes = [each.command().payload for each in encrypted]
        began = time.process_time()
        parsed = filter(None, map(Envelope.parse, envelopes))
        payloads = [
            (await codec.key_of(each)).decrypt(each, Place("payload", job.queue, "noop")) for each in parsed
        ]
        seconds += time.process_time() - began
        if set(payloads) != {job.command().payload} or len(set(envelopes)) != len(payloads):
            raise MeasureFailed("the payloads were not encrypted, or did not come back")
        values[figure] = seconds / jobs * 1e6
    return values
