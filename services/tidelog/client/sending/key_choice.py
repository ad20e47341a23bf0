"""Chooses the key that encrypts a new job or schedule (docs/how-to/encryption.md#data-keys).

Clients, workers, the outbox and the monitor all ask here. The first of these applies:

1. The data key that the sender names or the job type declares. With False, the application's key.
2. The data key of the job's batch. A handler whose job is a member of that batch skips this.
3. The data key of the job whose handler sends it.
4. The application's key.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import NamedTuple, TypeAlias

from tidelog.client.building.job_options import KeyOption
from tidelog.client.building.newjob import NewJob
from tidelog.client.building.starter import Starter
from tidelog.client.invalid import InvalidCommand
from tidelog.client.sending.many import without_blocking
from tidelog.values.batch_keys import BatchKey
from tidelog.values.cipher import Cipher
from tidelog.values.envelope import DataKeyErased, Envelope, Key, Undecryptable
from tidelog.values.keys import Encryption
from tidelog_events.commands import DescribeDataKeys, Enqueue, PutSchedule
from tidelog_events.identity import JobId, queue_of
from tidelog_events.jsontext import NULL
from tidelog_events.replies import DataKeysReply

AskEngine: TypeAlias = Callable[[DescribeDataKeys, float], Awaitable[DataKeysReply | None]]
"""As `Dispatcher.data_keys`. The outbox reads the tables instead."""


class KeyRequest(NamedTuple):
    """What decides the key of a job, a schedule or a signal, which `subject` names."""

    subject: str
    data_key: KeyOption = None
    member_of: str | None = None
    is_batch: bool = False

    @classmethod
    def of_job(cls, job: NewJob) -> KeyRequest:
        """For a job that has its declaration."""
        data_key: KeyOption = job.data_key or (None if job.inherits_data_key else False)
        return cls(job.job_id, data_key, job.member_of, job.is_batch)

    @classmethod
    def of_command(cls, command: Enqueue | PutSchedule, data_key: KeyOption = None) -> KeyRequest:
        """For a command, whose `without` takes the place of False."""
        if "data_key" in command.without:
            data_key = False
        if isinstance(command, PutSchedule):
            return cls(command.schedule_id, data_key)
        return cls(str(command.job_id), data_key, command.member_of, command.batch)

    def batch_to_follow(self, starter: Starter | None) -> str | None:
        """The batch whose data key it gets, if that batch has one."""
        if self.data_key is not None or self.member_of is None:
            return None
        return None if starter is not None and starter.is_member_of(self.member_of) else self.member_of


class KeyChooser:
    """Chooses among the keys of one cipher.

    Its methods raise these errors, and then nothing was sent:
        InvalidCommand: the data key of the handler's job cannot be passed on.
        KeyStoreUnavailable, Undecryptable: a data key cannot be read, or that of a batch is erased.
        LogUnavailable: no engine has told the data key of a batch.
    """

    def __init__(self, cipher: Cipher, ask_engine: AskEngine) -> None:
        self._cipher = cipher
        self._ask_engine = ask_engine
        self._batch_keys = cipher.encryption.batch_keys

    async def choose(
        self, requests: Sequence[KeyRequest], starter: Starter | None, timeout: float
    ) -> list[Key]:
        """The key for each request. A batch comes before its members, as engines require."""
        names = {each.data_key for each in requests if each.data_key}
        named = await self._named(names, starter, timeout)
        of_batches: dict[str, Key | None] = {}
        of_starter: Key | None = None
        keys = []
        for request in requests:
            key = None if request.data_key is None else named[request.data_key or None]
            if (batch_id := request.batch_to_follow(starter)) is not None:
                if batch_id not in of_batches:
                    of_batches[batch_id] = await self._of_batch(batch_id, timeout)
                key = of_batches[batch_id]
            if key is None:
                key = of_starter = of_starter or await self._of_starter(request, starter)
            if request.is_batch:
                self._batch_keys.note(request.subject, key.id, key.data_key)
            keys.append(key)
        return keys

    async def encrypted(
        self, jobs: Sequence[NewJob], starter: Starter | None, timeout: float
    ) -> Sequence[NewJob]:
        """The jobs with encrypted payloads. A second call changes nothing. Also raises `PayloadTooLarge`."""
        plain = [KeyRequest.of_job(job) for job in jobs if not job.is_encrypted]
        keys = iter(await self.choose(plain, starter, timeout))
        return [
            job if job.is_encrypted else job.encrypted(next(keys)) async for job in without_blocking(jobs)
        ]

    async def knows_batch(self, batch_id: str, timeout: float) -> bool:
        """Whether it can tell the key of a batch."""
        return await self._find_batch(batch_id, timeout) is not None

    async def _named(
        self, names: Collection[str], starter: Starter | None, timeout: float
    ) -> dict[str | None, Key]:
        """The name of the starter's key means that very key, or an erased name would get a new one."""
        held: dict[str | None, Key] = {}
        if starter and starter.key and starter.key.data_key in names and await self._shares_key(starter):
            held[starter.key.data_key] = starter.key
        return await self._cipher.keys_to_write((name for name in names if name not in held), timeout) | held

    async def _of_batch(self, batch_id: str, timeout: float) -> Key | None:
        found = await self._find_batch(batch_id, timeout)
        return None if found is None or found.envelope is None else await self._cipher.key_of(found.envelope)

    async def _find_batch(self, batch_id: str, timeout: float) -> BatchKey | None:
        known = self._batch_keys
        if (found := known.trusted(batch_id)) is not None:
            return found
        question = DescribeDataKeys(queue=queue_of(JobId(batch_id)), job_ids=(JobId(batch_id),))
        if (reply := await self._ask_engine(question, timeout)) is None:
            return known.last(batch_id) or known.note(batch_id, None, None)  # the engine is too old to tell
        if not reply.jobs:  # it may wait in a transaction of this process
            return known.last(batch_id)
        return known.note(batch_id, reply.jobs[0].key, reply.jobs[0].data_key)

    async def _of_starter(self, request: KeyRequest, starter: Starter | None) -> Key:
        if starter is None or not passes_key_on(starter):
            return self._cipher.current
        if starter.key is None:
            raise _cannot_inherit(
                request,
                "the jobs of this chunk have different ones",
                "Send it with the ctx.client of the job that it is for, or name its data_key",
            )
        if not await self._shares_key(starter):
            raise _cannot_inherit(
                request, "this client has other keys or another key store", "Name its data_key"
            )
        return starter.key

    async def _shares_key(self, starter: Starter) -> bool:
        """Whether this cipher's store has the starter's key, or had it until an erasure."""
        if starter.cipher is self._cipher or (key := starter.key) is None:
            return True
        try:
            await self._cipher.key_of(Envelope.naming(key.id, key.data_key))
        except Undecryptable as error:
            return isinstance(error, DataKeyErased)
        return True


def key_at_hand(encryption: Encryption, request: KeyRequest, starter: Starter | None) -> Key | None:
    """What `KeyChooser` would choose, for code that cannot await it. None if it would have to ask."""
    if request.data_key is False:
        return encryption.keys.current
    if (batch_id := request.batch_to_follow(starter)) is not None:
        batch = encryption.batch_keys.trusted(batch_id)
        if batch is None or batch.envelope is not None:
            return None
    if starter is None or not passes_key_on(starter):
        return None if request.data_key else encryption.keys.current
    if starter.key is None or starter.cipher is None or starter.cipher.encryption is not encryption:
        return None
    return starter.key if request.data_key in (None, starter.key.data_key) else None


def passes_key_on(starter: Starter | None) -> bool:
    """Whether the job of a handler, or any job of a chunk, has a data key."""
    return starter is not None and (starter.key is not None or starter.has_several_keys)


def refuse_plain_text(request: KeyRequest, payload: bytes, starter: Starter | None) -> None:
    """Raise `InvalidCommand` if a sender without encryption would expose the data of a handler's job."""
    if request.data_key is None and payload not in (NULL, b"{}") and passes_key_on(starter):
        raise _cannot_inherit(request, "its sender has no encryption", "Send it with ctx.client")


def _cannot_inherit(request: KeyRequest, reason: str, remedy: str) -> InvalidCommand:
    return InvalidCommand(
        "data_key",
        f"{request.subject} cannot get the data key of the running job, because {reason}. {remedy}, or pass "
        "data_key=False if no erasure needs to cover it",
    )
