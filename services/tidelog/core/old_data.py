"""Recognizes the commands of Python's clients and outboxes up to release 0.12.0.

They lack the header `declared`, and may still wait in the log or in an outbox. A projector of those releases
also drops that header when it forwards an outbox.
"""

from functools import lru_cache

from tidelog_events.commands import Enqueue
from tidelog_events.completion import TypedCommand, is_opaque
from tidelog_events.identity import CLIENT_PREFIX, ClientId, is_generated


def is_from_old_python(command: TypedCommand) -> bool:
    """Whether a command has their form, and an id with the checksum that only Tidelog generates."""
    if not _has_old_form(command):
        return False
    return _is_python_client(command.reply_to) or is_generated(command.command_id or "")


def may_be_from_old_python(command: TypedCommand) -> bool:
    """Whether it may be an encrypted or large job of theirs, which got no reply and has only chosen ids.

    Its sender may have removed a declared key, so a refusal would lose a correct job.
    """
    if not isinstance(command, Enqueue) or command.reply_to is not None:
        return False
    return _has_old_form(command) and is_opaque(command.payload)


def _has_old_form(command: TypedCommand) -> bool:
    if command.complete is not None or command.without:
        return False
    if isinstance(command, Enqueue):
        return command.job_id is not None and command.queue is None and not command.provisional
    return True


@lru_cache(maxsize=4_096)
def _is_python_client(client_id: ClientId | None) -> bool:
    return client_id is not None and is_generated(client_id.removeprefix(CLIENT_PREFIX))
