"""The values of one attempt: it decodes the grant, and encodes all that the attempt stores.

The large values of steps are loaded before the handler begins, and wait in a temporary file. So a replay
never waits for the store, which could change who wins a race, and memory holds only what the handler keeps.
The file has envelopes if the application encrypts.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import Final, NamedTuple, TypeVar

from msgspec.structs import replace

from tidelog.client.building.entries import follow_up_entry
from tidelog.client.building.job_options import FollowUpOptions, KeyOption
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob, for_store, started_for
from tidelog.client.building.starter import Starter
from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.read_scope import read_scope, without_work
from tidelog.client.sending.declaring import Declarer
from tidelog.client.sending.encoding import stored_jobs
from tidelog.client.sending.key_choice import AskEngine, KeyChooser, KeyRequest, key_at_hand
from tidelog.log.port import LogUnavailable
from tidelog.roles.worker.outcomes import job_fields, logger
from tidelog.roles.worker.registry import UnroutableJob
from tidelog.util.clock import Backoff, gather
from tidelog.values.cipher import STORE_SECONDS, place_of_step
from tidelog.values.codec import ValueCodec
from tidelog.values.envelope import KEY_BYTES, Envelope, Key, Place, without_encryption
from tidelog.values.errors import StoreUnavailable
from tidelog.values.guards import attempt_refusal, raise_error
from tidelog.values.reference import MAX_REFERENCE_BYTES, REFERENCE_START, Reference, needs_store
from tidelog_events.commands import Success
from tidelog_events.jsontext import NULL, JsonBytes, dumps
from tidelog_events.replies import Grant
from tidelog_events.steps import StepKind, StepValue, is_failure_record

T = TypeVar("T")

_STEPS_IN_LOG_BYTES: Final = 65_536
"""Once a job's steps have this much, further values are stored. The rest is room for 1,000 references."""
_SMALL_STEP_BYTES: Final = 128
"""A reference would take about as much room."""
_FOLLOW_UP_BYTES: Final = 3_072
"""A report has room for 100 follow-ups with such payloads, even if they are encrypted."""
_IN_MEMORY_BYTES: Final = 1_048_576
_LOADS_AT_ONCE: Final = 8


class _Spooled(NamedTuple):
    offset: int
    size: int
    key: Key | None


def has_references(grant: Grant) -> bool:
    """Whether a grant has a large value."""
    if grant.steps and any(Reference.parse(step.value) for step in grant.steps):
        return True
    if grant.signal is not None and Reference.parse(grant.signal.payload):
        return True
    return grant.payload.startswith(REFERENCE_START) and Reference.parse(grant.payload) is not None


class StoreWaits:
    """The attempts of a worker whose writes wait for the store. In a long outage, some may be returned."""

    def __init__(self, slots: int) -> None:
        self._most = slots // 2
        self.since: dict[object, float] = {}

    def may_wait(self, attempt: object, seconds: float) -> bool:
        """Note that a write of an attempt has failed. After `seconds`, only the earliest may wait."""
        now = asyncio.get_running_loop().time()
        self.since.setdefault(attempt, now)
        return now < min(self.since.values()) + seconds or attempt in list(self.since)[: self._most]


class AttemptCodec:
    """The codec as one attempt uses it. It encrypts with the job's data key, or else with the current key.

    The attempt holds on to its data key. So if the key is erased meanwhile, what the attempt stores is
    unreadable too. A write waits for the store as long as `waits` allows, since the handler's work would be
    lost.

    Args:
        is_stopping: whether the handler was asked to stop.
    """

    def __init__(
        self,
        codec: ValueCodec,
        declarer: Declarer,
        ask_engine: AskEngine,
        waits: StoreWaits,
        grant: Grant,
        is_stopping: Callable[[], bool],
    ) -> None:
        self._declarer = declarer
        self._ask_engine = ask_engine
        self._codec, self._grant, self._waits, self._is_stopping = codec, grant, waits, is_stopping
        self._key, self.large, self.bound = codec.key, codec.large, codec.bound
        self.is_encrypted = codec.key is not None
        self._steps_bytes = sum(len(step.name) + len(step.value) for step in grant.steps or ())
        self._spooled: dict[tuple[str, bytes], _Spooled] = {}
        self._file: SpooledTemporaryFile[bytes] | None = None
        self._file_lock, self._is_closed = threading.Lock(), False
        self._stand_ins: dict[JsonBytes, tuple[NewJob, bool]] = {}
        """For each entry that is not final, the follow-up and whether it is large."""

    @property
    def data_key_id(self) -> str | None:
        """The id of the job's data key once the grant is decoded, or None if the job has no data key."""
        return None if self._key is None or self._key.data_key is None else self._key.id

    @property
    def has_stand_ins(self) -> bool:
        """Whether a follow-up needs `encode_success`."""
        return bool(self._stand_ins)

    def starter(self) -> Starter:
        """What the job passes on, once the grant is decoded."""
        return Starter(self._grant, None if self.data_key_id is None else self._key, self._codec.cipher)

    # Reading

    async def decode_grant(self) -> None:
        """Put the plain values into the grant. Raises `ValueUnreadable` or `StoreUnavailable`."""
        grant, load = self._grant, self._codec.load
        grant.payload = await load(grant.payload)
        if grant.signal is not None:
            grant.signal = replace(grant.signal, payload=await load(grant.signal.payload))
        small = []
        for step in grant.steps or ():
            if (reference := Reference.parse(step.value)) is None:
                continue
            if reference.size > _IN_MEMORY_BYTES:
                await self._load_step(step)
            else:
                small.append(step)
        for start in range(0, len(small), _LOADS_AT_ONCE):
            await gather(map(self._load_step, small[start : start + _LOADS_AT_ONCE]))
        if self._key is None:
            return
        if (envelope := Envelope.parse(grant.payload)) is not None:
            key = await self._codec.key_of(envelope)
            grant.payload = JsonBytes(key.decrypt(envelope, self._place("payload")))
            if key.data_key is not None:
                self._key = key
        if grant.signal is not None:
            payload = await self._decrypt(grant.signal.payload, Place("signal", grant.queue))
            grant.signal = replace(grant.signal, payload=payload)
        if grant.steps:
            grant.steps = tuple([await self._decrypt_step(step) for step in grant.steps])
        if grant.cursor:
            grant.cursor = await self._decrypt(grant.cursor, self._place("cursor"))

    async def decode_step(self, step: StepValue) -> StepValue:
        """A step with its plain value, or with a reference for `read`. Raises as `decode_grant`."""
        await self._load_step(step)
        return step if self._key is None else await self._decrypt_step(step)

    def read(self, step: StepValue) -> bytes:
        """The plain value of a decoded step. Raises `Undecryptable`."""
        if not self._spooled or (found := self._spooled.get((step.name, step.value))) is None:
            return step.value
        with self._file_lock:
            (file := self._open_file()).seek(found.offset)
            text = file.read(found.size)
        if found.key is None or (envelope := Envelope.parse(text)) is None:
            return text
        return found.key.decrypt(envelope, place_of_step(step, self._grant.queue, self._grant.wire_name))

    def close(self) -> None:
        """Delete the temporary file."""
        with self._file_lock:
            self._is_closed = True
            if self._file is not None:
                with suppress(OSError):  # a full disk has left bytes in its buffer
                    self._file.close()

    async def _load_step(self, step: StepValue) -> None:
        if (text := await self._codec.load(step.value)) is not step.value:
            await self._spool(step, text)

    async def _decrypt_step(self, step: StepValue) -> StepValue:
        place = place_of_step(step, self._grant.queue, self._grant.wire_name)
        return replace(step, value=await self._decrypt(step.value, place))

    async def _decrypt(self, text: JsonBytes, place: Place) -> JsonBytes:
        if (envelope := Envelope.parse(text)) is None:
            return text
        return JsonBytes((await self._key_of(envelope)).decrypt(envelope, place))

    async def _key_of(self, envelope: Envelope) -> Key:
        if (own := self._key) is not None and (envelope.key, envelope.data_key) == (own.id, own.data_key):
            return own
        return await self._codec.key_of(envelope)

    def _place(self, field: str) -> Place:
        return Place(field, self._grant.queue, self._grant.wire_name)

    async def _spool(self, step: StepValue, text: bytes) -> None:
        key = None if (envelope := Envelope.parse(text)) is None else await self._key_of(envelope)
        try:
            with self._file_lock:
                file = self._open_file()
                self._spooled[step.name, step.value] = _Spooled(file.seek(0, 2), len(text), key)
                file.write(text)
                file.flush()
        except OSError as error:
            raise StoreUnavailable(f"The large values of steps need room in TMPDIR: {error}") from error

    def _open_file(self) -> SpooledTemporaryFile[bytes]:
        if self._is_closed:
            raise asyncio.CancelledError("the attempt has ended")
        if self._file is None:
            self._file = SpooledTemporaryFile(_IN_MEMORY_BYTES)  # noqa: SIM115  see `close`
        return self._file

    # Writing

    def encrypt(self, field: str, plain: JsonBytes) -> JsonBytes:
        """The envelope of a value of the job, if it is encrypted. null stays null, which means no value."""
        return plain if self._key is None or plain == NULL else self._key.encrypt(plain, self._place(field))

    def fingerprint(self, plain: bytes) -> bytes:
        """Bytes that are equal for equal values. With encryption, they tell nothing else without the key."""
        return (
            plain if self._key is None else self._key.encrypt(plain, self._place("digest"), repeatable=True)
        )

    def capacity(self, stored_bytes: int) -> int:
        """The size of the largest value that takes at most `stored_bytes` bytes once it is encrypted."""
        return stored_bytes if self._key is None else self._key.capacity(stored_bytes)

    async def encode_step(self, name: str, kind: StepKind, text: JsonBytes) -> tuple[JsonBytes, JsonBytes]:
        """A step's value as the attempt keeps it for `read`, and as the log gets it."""
        value = self.encrypt(f"step:{name}", text)
        if self.large is None or kind is not StepKind.STEP or is_failure_record(name, kind):
            return text, value
        if not needs_store(value, max(_STEPS_IN_LOG_BYTES - self._steps_bytes, _SMALL_STEP_BYTES)):
            self._steps_bytes += len(name) + len(value)
            return text, value
        reference = await self._patiently(lambda: self._codec.store(value))
        self._steps_bytes += len(name) + len(reference)
        await self._patiently(lambda: self._spool(StepValue(name=name, kind=kind, value=reference), value))
        return reference, reference

    async def declared(self, job: NewJob) -> NewJob:
        """A child or a follow-up as another application declares it. Raises `InvalidCommand`."""
        return await self._until_told(
            lambda: self._declarer.declared(job, DEFAULT_TIMEOUT, is_awaited=False, can_wait=True)
        )

    async def _until_told(self, look_up: Callable[[], Awaitable[T]]) -> T:
        """Repeat a lookup while neither a table nor an engine can tell, which is no fault of the job."""
        backoff, grant = Backoff(), self._grant
        while True:
            try:
                return await look_up()
            except LogUnavailable as error:
                if self._is_stopping():
                    raise asyncio.CancelledError(f"{grant.job_id} should stop") from None
                text, fields = "Job %s (%s) waits to start another job: %s", job_fields(grant)
                logger.log(backoff.log_level, text, grant.job_id, grant.wire_name, error, extra=fields)
            await asyncio.sleep(backoff.take())

    async def encrypt_child(self, job: NewJob) -> NewJob:
        """Give a declared child what it inherits, and encrypt it. Raises as `KeyChooser`."""
        return (await self._as_sent([job]))[0]

    async def _as_sent(self, jobs: list[NewJob]) -> Sequence[NewJob]:
        starter = self.starter()
        jobs = [started_for(job, starter.tag) for job in jobs]
        if (cipher := self._codec.cipher) is None:
            return jobs
        chooser = KeyChooser(cipher, self._ask_engine)
        return await self._until_told(lambda: chooser.encrypted(jobs, starter, STORE_SECONDS))

    async def store_child(self, job: NewJob) -> NewJob:
        """Store the payload of an encrypted child, if it is large."""
        if self.large is None or not job.needs_store:
            return job
        return (await self._patiently(lambda: stored_jobs(self._codec, [job])))[0]

    def new_follow_up(
        self, job: JobRequest, key: KeyOption, options: FollowUpOptions
    ) -> tuple[str, JsonBytes]:
        """The id of a follow-up, and its entry in the report. Raises as `NewJob`.

        `ctx.follow_up` cannot wait for a store or a declaration. If the job needs one, the entry is a
        stand-in of about the right size, which `encode_success` replaces.
        """
        request = for_store(job, self.large)
        new, starter = NewJob(request, key=key, **options), self.starter()
        sent = started_for(new, starter.tag)
        is_large = self.large is not None and needs_store(request.payload, _FOLLOW_UP_BYTES)
        is_final = not is_large and not self._declarer.needs_lookup(new)
        if (cipher := self._codec.cipher) is not None:
            wanted = KeyRequest.of_job(new)
            used = key_at_hand(cipher.encryption, wanted, starter)
            if used is None or new.is_batch or wanted.batch_to_follow(starter):
                is_final = False  # a batch and its members get their keys together
            sent = sent.encrypted(used or Key.for_data(new.data_key or new.job_id, os.urandom(KEY_BYTES)))
        if is_large:  # numbered, since a chunk that is called again gives the same id to another payload
            sent = sent.with_reference(dumps(str(len(self._stand_ins)).zfill(MAX_REFERENCE_BYTES)))
        entry = follow_up_entry(sent)
        if not is_final:
            self._stand_ins[entry] = new, is_large
        return new.job_id, entry

    async def encode_success(self, success: Success, *, is_large: bool) -> None:
        """Store the output if it `is_large`, and give each follow-up its final entry."""
        stand_ins = [entry for entry in success.follow_ups if entry in self._stand_ins]
        declared = [await self.declared(self._stand_ins[entry][0]) for entry in stand_ins]
        jobs = dict(zip(stand_ins, await self._as_sent(declared), strict=True))
        if is_large and self.large is not None:
            success.output = await self._patiently(lambda: self._codec.store(success.output))
        final = {entry: await self._final_entry(entry, job) for entry, job in jobs.items()}
        success.follow_ups = tuple(final.get(entry, entry) for entry in success.follow_ups)

    async def _final_entry(self, entry: JsonBytes, job: NewJob) -> JsonBytes:
        _, is_large = self._stand_ins[entry]
        if is_large:
            store = partial(self._codec.store, job.command().payload, is_payload=True)
            job = job.with_reference(await self._patiently(store))
        return follow_up_entry(job, entry)

    def _patiently(self, write: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return without_work(read_scope.get(), self._keep_writing(write))

    async def _keep_writing(self, write: Callable[[], Awaitable[T]]) -> T:
        backoff, grant = Backoff(), self._grant
        seconds = None if self.large is None else self.large.settings.large_values_return_after
        try:
            while True:
                try:
                    return await write()
                except StoreUnavailable as error:
                    if self._is_stopping():
                        raise asyncio.CancelledError(f"{grant.job_id} should stop") from None
                    if seconds is not None and not self._waits.may_wait(self, seconds):
                        (attempt_refusal.get() or raise_error)(error)  # it returns the job
                    text, fields = "Job %s (%s) waits to store a large value: %s", job_fields(grant)
                    logger.log(backoff.log_level, text, grant.job_id, grant.wire_name, error, extra=fields)
                await asyncio.sleep(backoff.take())
        finally:
            self._waits.since.pop(self, None)


def refuse_envelopes(grant: Grant) -> None:
    """Raise `UnroutableJob` if a worker without encryption was granted an encrypted job."""
    texts = [grant.payload]
    if grant.steps or grant.cursor or grant.signal is not None:  # this runs for every job, and few have these
        signal = NULL if grant.signal is None else grant.signal.payload
        texts += (signal, grant.cursor or NULL, *(step.value for step in grant.steps or ()))
    for text in texts:
        if (envelope := Envelope.parse(text)) is not None:
            raise UnroutableJob(without_encryption(envelope))
