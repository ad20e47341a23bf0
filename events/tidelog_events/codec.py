"""Encodes and decodes the records of events, replies and commands.

A record has one of them, or a JSON array of commands or of replies.

Every release can read the events of all earlier ones (docs/protocol/events.md). A reader skips
unknown types, and stops at an unknown version. Version 1 is written without a `version` field.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Any, Final

import msgspec

from tidelog_events.bounds import MAX_REPLY_BYTES
from tidelog_events.commands import Command
from tidelog_events.errors import TidelogError
from tidelog_events.replies import (
    AnnouncementReply,
    AnyReply,
    CancelRequestedPush,
    ClaimReply,
    ControlReply,
    DataKeysReply,
    DeclarationReply,
    EnqueueReply,
    HeartbeatReply,
    Hello,
    InvalidReply,
    JobTypeReply,
    LimitsReply,
    Reply,
    ReportReply,
    RequeueReply,
    Result,
    ResumeKeyReply,
    RetirementReply,
    SignalReply,
    StepReply,
    TriggerReply,
    WatchReply,
)
from tidelog_events.transitions import TRANSITION_CLASSES, Transition
from tidelog_events.wire import MessageT, Unreadable, decode, encodable, encode, union_decoder

MAX_ARRAY: Final = 1_000
"""The most commands or replies in one record."""
_SPACE: Final = b" \t\r\n"
_STRING_OR_MARK: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[\[\]{},]', re.DOTALL)
"""The closing quote is optional. Otherwise an unterminated string would take quadratic time."""
_TRANSITIONS: Final = {cls.TYPE: cls for cls in TRANSITION_CLASSES}
REPLIES: Final[dict[str, type[Reply]]] = {
    "enqueue": EnqueueReply,
    "claim": ClaimReply,
    "heartbeat": HeartbeatReply,
    "report": ReportReply,
    "trigger_schedule": TriggerReply,
    "announce": AnnouncementReply,
    "describe_job_type": JobTypeReply,
    "describe_data_keys": DataKeysReply,
    "declare_schedules": DeclarationReply,
    "declare_limits": LimitsReply,
    "retire_application": RetirementReply,
    "resume_key": ResumeKeyReply,
    "signal": SignalReply,
    "cancel": ControlReply,
    "purge": ControlReply,
    "revive": ControlReply,
    "requeue": RequeueReply,
    "record_step": StepReply,
    "poll_steps": StepReply,
    "signal_job": StepReply,
    "watch_job": WatchReply,
}
"""The replies with fields of their own, by the type of the command. All others are a plain `Reply`."""
_RESULTS: Final = frozenset(map(str, Result))


class Undecodable(TidelogError):
    """The value of a record is not a valid event or reply."""


class UnknownVersion(TidelogError):
    """This release knows the type of the event, but not its version. Upgrade the reader."""


class _Head(msgspec.Struct):
    """The fields that determine the class of an event or reply."""

    type: Any = None
    version: Any = 1
    result: Any = None


_head: Final = msgspec.json.Decoder(_Head)
_enqueue_replies: Final = msgspec.json.Decoder(list[EnqueueReply])
_array: Final = msgspec.json.Decoder(list[msgspec.Raw])


def values_in(raw: bytes | None) -> Sequence[bytes | None]:
    """The commands or replies in a record: the elements of an array with 1 to 1,000, or the value itself."""
    if raw is None or not raw.lstrip(_SPACE).startswith(b"["):
        return (raw,)
    try:
        elements = [bytes(element) for element in _array.decode(raw)]
    except msgspec.MsgspecError, RecursionError:
        elements = _split(raw)
    return elements if 0 < len(elements) <= MAX_ARRAY else (raw,)


def _split(raw: bytes) -> list[bytes]:
    """The elements of an array in which some are not valid JSON. Empty if it is not an array."""
    text = raw.strip(_SPACE)
    inner = text[1:-1]
    elements: list[bytes] = []
    depth = start = 0
    for token in _STRING_OR_MARK.finditer(inner):
        if token[0] in (b"[", b"{"):
            depth += 1
        elif token[0] in (b"]", b"}"):
            depth -= 1
        elif token[0] == b"," and not depth:
            elements.append(inner[start : token.start()])
            start = token.end()
    return [*elements, inner[start:]] if text.endswith(b"]") and not depth else []


def arrays_of(elements: Iterable[bytes]) -> Iterator[bytes]:
    """Put commands or replies into as few records as possible. One that is alone is not in an array."""
    array: list[bytes] = []
    size = 1  # with a bracket; each element has a comma or the other bracket
    for element in elements:
        if array and (size + len(element) + 1 > MAX_REPLY_BYTES or len(array) == MAX_ARRAY):
            yield _join(array)
            array, size = [], 1
        array.append(element)
        size += len(element) + 1
    if array:
        yield _join(array)


def _join(array: list[bytes]) -> bytes:
    return array[0] if len(array) == 1 else b"[%b]" % b",".join(array)


def encode_transition(event: Transition) -> bytes:
    """Encode an event as the value of a record, even one that an observer or a harness handed out."""
    return encode(encodable(event))


def decode_transition(raw: bytes | None) -> Transition | None:
    """Decode the value of a record. Returns None if this release does not know the type of the event.

    Raises:
        Undecodable: the value is not a JSON object, or a field is missing or invalid.
        UnknownVersion: this release knows the type, but not the version.
    """
    if raw is not None and raw.find(b'"version"') < 0:  # `in` takes longer
        try:
            event: Transition = _transition_decoder().decode(raw)
        except msgspec.MsgspecError, RecursionError:
            pass  # the code below finds out why
        else:
            return event
    head = _read_head(raw)
    if not isinstance(head.type, str):
        raise Undecodable("an event has no type")
    cls = _TRANSITIONS.get(head.type)
    if cls is None:
        return None
    if head.version != 1:
        raise UnknownVersion(
            f"a {cls.TYPE!r} event has version {head.version}; this release reads version 1. "
            "Upgrade this reader"
        )
    return _decode(cls, raw)


def encode_reply(answer: AnyReply) -> bytes:
    """Encode a reply as the value of a record."""
    return encode(answer)


def decode_reply(raw: bytes | None) -> AnyReply | None:
    """Decode the value of a record. Returns None if this release does not know the type or the result.

    Raises:
        Undecodable: the value is not a JSON object, or a field is missing or invalid.
    """
    head = _read_head(raw)
    cls = _answer_class(head.type, head.result)
    if cls is ControlReply and b'"message"' not in (raw or b""):
        cls = Reply  # equal to what programs have always got
    return None if cls is None else _decode(cls, raw)


def decode_enqueue_replies(raw: bytes | None) -> list[EnqueueReply] | None:
    """Decode an array of replies to enqueues in one pass. None if the record has anything else."""
    if raw is None or not raw.startswith(b"["):
        return None
    try:
        replies = _enqueue_replies.decode(raw)
    except msgspec.MsgspecError, RecursionError:
        return None
    classes = {_answer_class(*head) for head in {(reply.type, reply.result) for reply in replies}}
    return replies if classes == {EnqueueReply} else None


def _answer_class(kind: object, result: object) -> type[AnyReply] | None:
    if kind == Hello.TYPE:
        return Hello
    if not isinstance(result, str):
        return CancelRequestedPush if kind == "cancel_requested" else None
    if result not in _RESULTS:
        return None
    if result == Result.INVALID:
        return InvalidReply
    return REPLIES.get(kind, Reply) if isinstance(kind, str) else Reply


def encode_command(command: Command) -> bytes:
    """Encode a command as the value of a record, without the fields that have their default."""
    return encode(command)


@cache
def _transition_decoder() -> msgspec.json.Decoder[Any]:
    """Build the decoder of events on first use: that takes 10 ms, and clients do not need it."""
    return union_decoder(TRANSITION_CLASSES)


def _read_head(raw: bytes | None) -> _Head:
    try:
        return _head.decode(raw or b"")
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Undecodable(f"a record is not a JSON object: {error}") from None


def _decode(cls: type[MessageT], raw: bytes | None) -> MessageT:
    try:
        return decode(cls, raw or b"")
    except Unreadable as error:
        raise Undecodable(f"a record cannot be read: {error}") from None
