"""Exceptions for malformed commands, which the client raises before it sends. `errors` exports them too."""

from typing import ClassVar, Final

from tidelog_events.bounds import MAX_PARENTS, MAX_PAYLOAD_BYTES, MAX_WIRE_NAME_CHARS
from tidelog_events.errors import TidelogError
from tidelog_events.replies import Result
from tidelog_events.states import DependencyMode

_SHOWN_CHARS: Final = 60
_MESSAGE_CHARS: Final = 1_000


def shown(text: str) -> str:
    """Quote and truncate a string for an error message."""
    return repr(text if len(text) <= _SHOWN_CHARS else f"{text[:_SHOWN_CHARS]}…")


class CommandRefused(TidelogError):
    """The client or an engine rejected a command. Nothing changed."""

    result: ClassVar[Result]
    """The result in the contract."""


class InvalidCommand(CommandRefused):
    """A field of a command is malformed.

    Attributes:
        field: the path of the field, such as `tags[3]`.
        message: what is wrong with it.
    """

    result = Result.INVALID

    def __init__(self, field: str, message: str) -> None:
        if len(message) > _MESSAGE_CHARS:  # it quotes its input, and its ends say what is wrong
            message = f"{message[: _MESSAGE_CHARS // 2]}…{message[-_MESSAGE_CHARS // 2 :]}"
        super().__init__(f"Invalid command: {message}")
        self.field = field
        self.message = message


class NeedsEncryption(InvalidCommand):
    """A secret argument or a `data_key` was to be sent without encryption."""

    def __init__(self, what: str) -> None:
        super().__init__(
            "payload",
            f"{what} has a data_key or a secret, and would not be encrypted. Send it with the client of an "
            "App(encryption=...), or pass encryption to outbox.enqueue",
        )


class PayloadTooLarge(CommandRefused):
    """The payload is over the limit.

    Attributes:
        size: bytes of compact UTF-8 JSON.
        bound: the limit.
    """

    result = Result.PAYLOAD_TOO_LARGE

    def __init__(
        self,
        job_id: str,
        size: int,
        *,
        is_encrypted: bool = False,
        message: str = "",
        bound: int = MAX_PAYLOAD_BYTES,
    ) -> None:
        setting = (
            "set TIDELOG_LARGE_VALUES" if bound == MAX_PAYLOAD_BYTES else "raise TIDELOG_LARGE_VALUES_LIMIT"
        )
        form = "once it is encrypted" if is_encrypted else "of compact JSON"
        super().__init__(
            message
            or f"The payload of {job_id} has {size} bytes {form}; the limit is {bound}. "
            f"Store the data elsewhere and enqueue a reference to it. You can also {setting}."
        )
        self.job_id = job_id
        self.size = size
        self.bound = bound


class WireNameTooLong(CommandRefused):
    """The wire name is over the limit.

    Attributes:
        bound: the limit, in characters.
    """

    result = Result.WIRE_NAME_TOO_LONG

    def __init__(self, job_id: str, wire_name: str) -> None:
        super().__init__(
            f"The wire name {shown(wire_name)} of {job_id} has {len(wire_name)} characters; "
            f"the limit is {MAX_WIRE_NAME_CHARS}."
        )
        self.job_id = job_id
        self.wire_name = wire_name
        self.bound = MAX_WIRE_NAME_CHARS


class TooManyParents(CommandRefused):
    """The job has too many parents.

    Attributes:
        count: distinct parents of the job.
        bound: the limit.
    """

    result = Result.TOO_MANY_PARENTS

    def __init__(self, job_id: str, count: int, *, mode: DependencyMode = DependencyMode.ON_SUCCESS) -> None:
        if mode == DependencyMode.ON_FAILURE:
            remedy = (
                "With the mode OnFailure, it applies in a `Workflow` too. To act when any job of a workflow "
                'fails, declare an observer with states=["DeadLettered", "Quarantined"], which finds the '
                "`workflow_id` in `await ctx.job()`."
            )
        else:
            remedy = "To wait for more jobs, pass their ids to `Workflow.add` as `after`."
        super().__init__(f"{job_id} has {count} parents; the limit is {MAX_PARENTS}. {remedy}")
        self.job_id = job_id
        self.count = count
        self.bound = MAX_PARENTS
