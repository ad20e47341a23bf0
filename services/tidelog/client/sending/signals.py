"""Sends a signal with the data key of each job that gets it (docs/how-to/encryption.md#data-keys).

The engine names these keys before the payload is written, since the log would keep even a refused command.
"""

from collections import defaultdict
from typing import Final, TypeAlias, TypeVar

from msgspec.structs import replace

from tidelog.client.building.checking import check_data_key
from tidelog.client.building.job_options import KeyOption
from tidelog.client.building.starter import current_starter
from tidelog.client.invalid import InvalidCommand, NeedsEncryption, PayloadTooLarge
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.encoding import stored_command
from tidelog.client.sending.key_choice import KeyChooser, KeyRequest
from tidelog.log.port import LogUnavailable
from tidelog.values.codec import ValueCodec
from tidelog.values.envelope import DataKeyErased, Envelope, Key
from tidelog.values.reference import MAX_SHARED_BYTES, needs_store
from tidelog_events.bounds import MAX_SIGNAL_BYTES, MAX_STEP_BYTES
from tidelog_events.causes import data_key_erased
from tidelog_events.commands import DescribeDataKeys, SendSignal, SignalJob
from tidelog_events.completion import outlasts_erasure
from tidelog_events.identity import JobId
from tidelog_events.jsontext import NULL
from tidelog_events.replies import DataKeysReply, JobDataKey, Reply, Result, SignalReply, StepReply

AnySignal: TypeAlias = SendSignal | SignalJob
SignalT = TypeVar("SignalT", SendSignal, SignalJob)

_CHECK_SECONDS: Final = 2.0
"""How long a sender without keys tries to learn whether a job has a data key."""


class SignalSender:
    """Sends one signal.

    Args:
        dispatcher: sends the commands.
        codec: encrypts and stores the payload.
        timeout: seconds to wait for each reply.
        encrypts_all: whether the jobs without a data key get an envelope too, if there are keys.
    """

    def __init__(
        self, dispatcher: Dispatcher, codec: ValueCodec, timeout: float, *, encrypts_all: bool = True
    ) -> None:
        self._dispatcher = dispatcher
        self._codec = codec
        self._timeout = timeout
        self._default_key = codec.key if encrypts_all else None

    async def send(self, command: AnySignal, data_key: KeyOption = None) -> Reply:
        """Send a signal, and return the reply, even if it is a rejection.

        Raises:
            InvalidCommand: the codec has no keys, and a lookup has shown that a job has a data key.
            LogUnavailable: the data keys are unknown, because no engine answers. Nothing was sent.
        """
        key = self._default_key if data_key is None or data_key is False else await self._named_key(data_key)
        found = None
        if data_key is None and command.payload != NULL and not Envelope.parse(command.payload):
            if self._codec.key is not None:
                found = await self._receivers(command, self._timeout)
            elif self._dispatcher.is_front or self._may_be_stored(command):
                await self._refuse_if_exposed(command)
        if isinstance(command, SignalJob):
            return await self._to_job(command, key, found)
        if found is None:
            return await self._execute(await self._encoded(command, key))
        return await self._to_waiting_jobs(command, found)

    async def _named_key(self, name: str) -> Key:
        request = KeyRequest("The signal", check_data_key(name))
        if self._codec.cipher is None:
            raise NeedsEncryption(request.subject)
        chooser = KeyChooser(self._codec.cipher, self._dispatcher.data_keys)
        [key] = await chooser.choose([request], current_starter(self._dispatcher.starter), self._timeout)
        return key

    def _may_be_stored(self, command: AnySignal) -> bool:
        """An engine cannot tell whether the reference to a large signal stands for a plain one."""
        return self._codec.large is not None and needs_store(command.payload, MAX_SHARED_BYTES)

    async def _refuse_if_exposed(self, command: AnySignal) -> None:
        """Raise before a plain payload is written for a job with a data key.

        Most senders without keys serve jobs without encryption, so an outage does not hold a signal back.
        """
        try:
            found = await self._receivers(command, min(self._timeout, _CHECK_SECONDS))
        except LogUnavailable:
            return
        for job in found.jobs if found else ():
            if job.data_key is not None:
                raise InvalidCommand("payload", outlasts_erasure(job.job_id))

    async def _receivers(self, command: AnySignal, timeout: float) -> DataKeysReply | None:
        """None if the engine is too old to tell."""
        [queue] = command.routing_keys()
        if isinstance(command, SignalJob):
            question = DescribeDataKeys(queue=queue, job_ids=(command.job_id,))
        else:
            question = DescribeDataKeys(queue=queue, signal=command.key, job_ids=command.job_ids)
        return await self._dispatcher.data_keys(question, timeout)

    async def _to_job(self, command: SignalJob, key: Key | None, found: DataKeysReply | None) -> Reply:
        if found is not None:
            keys = await self._by_key(found.jobs)
            if not keys:  # a job that is created meanwhile must not get the signal with a wrong key
                reply = self._reply_like(found, StepReply, command, Result.NOT_WAITING)
                if found.jobs:
                    reply.message = (
                        f"The signal was not sent: {data_key_erased(str(found.jobs[0].data_key))}."
                    )
                return reply
            [key] = keys
        command = await self._encoded(command, key)
        if (size := len(command.payload)) > MAX_STEP_BYTES:
            message = f"The {_what(command)} has {size} bytes; the limit is {MAX_STEP_BYTES}."
            raise PayloadTooLarge(command.job_id, size, message=message)
        return await self._execute(command)

    async def _to_waiting_jobs(self, command: SendSignal, found: DataKeysReply) -> Reply:
        """Send a command for each key. It names its jobs, since others may have begun to wait meanwhile."""
        total = self._reply_like(found, SignalReply, command, Result.OK)
        total.count, total.more = 0, found.more
        groups = await self._by_key(found.jobs)
        parts = [
            await self._encoded(replace(command, job_ids=tuple(ids)), key) for key, ids in groups.items()
        ]
        if (size := self._largest_payload(command, parts)) > MAX_SIGNAL_BYTES:  # so no job gets it
            total.result, total.count, total.more = Result.PAYLOAD_TOO_LARGE, None, None
            total.message = f"the payload has {size} bytes; at most {MAX_SIGNAL_BYTES} are allowed"
            return total
        if erased := {each.job_id for each in found.jobs}.difference(*groups.values()):
            parts.append(replace(command, job_ids=tuple(sorted(erased)), payload=NULL))
        for reply in await self._dispatcher.execute_once(parts, _what(command), self._timeout):
            if not isinstance(reply, SignalReply) or reply.result is not Result.OK:
                return reply
            total.count += reply.count or 0
            total.more = total.more or reply.more
            total.sequence = reply.sequence
        return total

    def _largest_payload(self, command: SendSignal, parts: list[SendSignal]) -> int:
        """A payload that is too large must be noticed even while no job waits."""
        if not parts and self._codec.large is None:
            parts = [self._encrypted(command, self._default_key)]
        return max((len(part.payload) for part in parts), default=0)

    async def _by_key(self, jobs: tuple[JobDataKey, ...]) -> dict[Key | None, list[JobId]]:
        """Group jobs by the key for their signal. Those whose data key is erased are left out."""
        by_name: defaultdict[tuple[str | None, str | None], list[JobId]] = defaultdict(list)
        for job in jobs:
            by_name[job.key, job.data_key].append(job.job_id)
        groups: dict[Key | None, list[JobId]] = {}
        for (key_id, name), job_ids in by_name.items():
            if key_id is None or name is None:
                groups[self._default_key] = job_ids
            elif (key := await self._data_key(key_id, name)) is not None:
                groups[key] = job_ids
        return groups

    async def _data_key(self, key_id: str, name: str) -> Key | None:
        try:
            return await self._codec.key_of(Envelope.naming(key_id, name))
        except DataKeyErased:
            return None

    async def _encoded(self, command: SignalT, key: Key | None) -> SignalT:
        return await stored_command(self._codec, self._encrypted(command, key), self._timeout)

    def _encrypted(self, command: SignalT, key: Key | None) -> SignalT:
        return command if key is None else self._codec.encrypt_command(command, key)

    async def _execute(self, command: AnySignal) -> Reply:
        is_safe = isinstance(command, SignalJob)
        return await self._dispatcher.execute(command, _what(command), self._timeout, repeat=is_safe)

    @staticmethod
    def _reply_like[R: Reply](found: Reply, cls: type[R], command: AnySignal, result: Result) -> R:
        """The reply that the engine would have given the signal when it named the keys."""
        return cls(
            command_id=command.command_id or found.command_id,
            type=command.TYPE,
            result=result,
            partition=found.partition,
            sequence=found.sequence,
        )


def _what(command: AnySignal) -> str:
    if isinstance(command, SignalJob):
        return f"signal {command.name!r} to {command.job_id}"
    return f"signal {command.key}"
