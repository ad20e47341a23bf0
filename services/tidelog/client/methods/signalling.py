"""The methods of `Client` for signals."""

from datetime import timedelta
from typing import Any, Literal, TypeAlias, cast, get_args

from tidelog.client.building.checking import check_command, check_queue
from tidelog.client.building.job_options import KeyOption
from tidelog.client.building.job_request import request_of
from tidelog.client.errors import DEFAULT_TIMEOUT, InvalidCommand, PayloadTooLarge, unexpected_reply
from tidelog.client.methods.base import ClientBase
from tidelog.client.sending.signals import SignalSender
from tidelog_events.commands import SendSignal, SignalJob
from tidelog_events.identity import DEFAULT_QUEUE
from tidelog_events.jsontext import JsonBytes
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
        data_key: KeyOption = None,
        actor: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> int:
        """Send a signal to all jobs of a queue that wait for it. Returns how many it has reached.

        It is not stored: a job that is enqueued later does not get it.

        Args:
            key: as in the `Signal` of the jobs, or the id of a job.
            payload: any JSON value of up to 8,192 bytes. Handlers read it as `ctx.signal`.
            queue: the queue of the jobs.
            data_key: encrypts the payload, as in `NewJob`. By default each job gets it with its own data key.
            actor: who sends it.
            timeout: seconds to wait for each reply. Up to 1,000 jobs are reached at a time.

        Raises:
            InvalidCommand: an argument is malformed, or the payload is too large.
                Or a job has a data key, and this client has no encryption.
        """
        timeout = in_seconds(timeout)
        command = check_command(SendSignal, actor=actor, queue=check_queue(queue), key=key)
        command.payload = JsonBytes(request_of("signal", payload).payload)
        sender, count = SignalSender(self._dispatcher, self.codec, timeout), 0
        while True:
            reply = await sender.send(command, data_key)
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
        data_key: KeyOption = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> SignalResult:
        """Send a signal to the `ctx.wait_for` of one job. It is stored, so it may come before the wait.

        Args:
            job_id: the job.
            name: as in `ctx.wait_for`.
            payload: a JSON value, a model or a dataclass, of up to 64 KiB.
            data_key: encrypts the payload, as in `NewJob`. By default it is the job's data key.
            actor: who sends it.
            command_id: a repeated call with the same one returns `Ok` again. Random by default.
            timeout: seconds to wait for the reply.

        Returns:
            `Ok`; `Duplicate` if the name has a value or has timed out; `NotWaiting` if the job has
            succeeded, is cancelled, or does not exist, or if its data key is erased.

        Raises:
            InvalidCommand: an argument is malformed, or the job has a data key and this client no encryption.
            PayloadTooLarge: the payload is too large, or the job has no room for another step.
        """
        from tidelog.values.typed.hints import UnfitValue, value_type  # pydantic takes long to import

        timeout = in_seconds(timeout)
        command = check_command(SignalJob, job_id=job_id, name=name, actor=actor, command_id=command_id)
        try:
            text = value_type(Any).encode_for_any_type(payload)
        except UnfitValue as error:
            raise InvalidCommand("payload", f"payload {error}") from None
        command.payload, what = JsonBytes(text), f"signal {name!r} to {job_id}"
        reply = await SignalSender(self._dispatcher, self.codec, timeout).send(command, data_key)
        if isinstance(reply, StepReply) and reply.result is Result.PAYLOAD_TOO_LARGE:
            raise PayloadTooLarge(job_id, len(text), message=f"The {what} was not stored: {reply.message}.")
        if reply.result not in get_args(SignalResult):
            raise unexpected_reply(reply, what)
        return cast("SignalResult", reply.result)
