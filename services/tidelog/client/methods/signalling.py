"""The methods of `Client` for signals."""

from datetime import timedelta
from typing import Any, Literal, TypeAlias, cast, get_args

from tidelog.client.building.checking import check_command, check_queue
from tidelog.client.building.job_request import request_of
from tidelog.client.errors import DEFAULT_TIMEOUT, InvalidCommand, PayloadTooLarge, unexpected_reply
from tidelog.client.methods.base import ClientBase
from tidelog.client.sending.encoding import encrypted_signal, stored_command
from tidelog.values.envelope import Place
from tidelog_events.bounds import MAX_STEP_BYTES
from tidelog_events.commands import SendSignal, SignalJob
from tidelog_events.identity import DEFAULT_QUEUE, queue_of
from tidelog_events.jsontext import JsonBytes, loads
from tidelog_events.replies import Result, SignalReply, StepReply
from tidelog_events.spellings import in_seconds

SignalResult: TypeAlias = Literal[Result.OK, Result.DUPLICATE, Result.NOT_WAITING]


class SignalMethods(ClientBase):
    """Sends signals to jobs that wait."""

    async def signal(
        self,
        key: str,
        payload: object = None,
        *,
        queue: str = DEFAULT_QUEUE,
        data_key: str | None = None,
        actor: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> int:
        """Send a signal to all jobs of a queue that wait for it. Returns how many it has reached.

        It is not stored: a job that is enqueued later does not get it.

        Args:
            key: as in the `Signal` of the jobs, or the id of a job.
            payload: any JSON value of up to 8,192 bytes. Handlers read it as `ctx.signal`.
            queue: the queue of the jobs.
            data_key: encrypts the payload, as in `NewJob`. The data keys of the jobs are not used.
            actor: who sends it.
            timeout: seconds to wait for each reply. 1,000 jobs are reached at a time.

        Raises:
            InvalidCommand: an argument is malformed, or the payload is too large.
        """
        timeout = in_seconds(timeout)
        text, place = request_of("signal", payload).payload, Place("signal", check_queue(queue))
        value = loads(await encrypted_signal(self.codec, text, place, data_key, timeout))
        command = check_command(SendSignal, actor=actor, queue=queue, key=key, payload=value)
        command = await stored_command(self.codec, command, timeout)
        count = 0
        while True:
            reply = await self._dispatcher.execute(command, f"signal {key}", timeout)
            if not isinstance(reply, SignalReply) or reply.result is not Result.OK:
                message = getattr(reply, "message", None)
                raise InvalidCommand("payload", message) if message else unexpected_reply(reply, "signal")
            count += reply.count or 0
            if not reply.more:
                return count

    async def signal_job(
        self,
        job_id: str,
        name: str,
        payload: object = None,
        *,
        data_key: str | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> SignalResult:
        """Send a signal to the `ctx.wait_for` of one job. It is stored, so it may come before the wait.

        Args:
            job_id: the job.
            name: as in `ctx.wait_for`.
            payload: a JSON value, a model or a dataclass, of up to 64 KiB.
            data_key: encrypts the payload, as in `NewJob`. The job's own data key is not used.
            actor: who sends it.
            command_id: a repeated call with the same one returns `Ok` again. Random by default.
            timeout: seconds to wait for the reply.

        Returns:
            `Ok`; `Duplicate` if the name has a value or has timed out; `NotWaiting` if the job has
            succeeded, is cancelled, or does not exist.

        Raises:
            InvalidCommand: an argument is malformed.
            PayloadTooLarge: the payload is too large, or the job has no room for another step.
        """
        from tidelog.values.typed.hints import UnfitValue, value_type  # pydantic takes long to import

        timeout = in_seconds(timeout)
        command = check_command(SignalJob, job_id=job_id, name=name, actor=actor, command_id=command_id)
        try:
            text = value_type(Any).encode_for_any_type(payload)
        except UnfitValue as error:
            raise InvalidCommand("payload", f"payload {error}") from None
        place = Place(f"signal:{name}", queue_of(command.job_id))
        command.payload = JsonBytes(await encrypted_signal(self.codec, text, place, data_key, timeout))
        command = await stored_command(self.codec, command, timeout)
        what, size = f"signal {name!r} to {job_id}", len(command.payload)
        if size > MAX_STEP_BYTES:
            raise PayloadTooLarge(
                job_id, size, message=f"The {what} has {size} bytes; the limit is {MAX_STEP_BYTES}."
            )
        reply = await self._dispatcher.execute(command, what, timeout, repeat=True)
        if isinstance(reply, StepReply) and reply.result is Result.PAYLOAD_TOO_LARGE:
            raise PayloadTooLarge(job_id, size, message=f"The {what} was not stored: {reply.message}.")
        if reply.result not in get_args(SignalResult):
            raise unexpected_reply(reply, what)
        return cast("SignalResult", reply.result)
