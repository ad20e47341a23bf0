"""Wraps the data keys in Postgres again, so that an old key of the application can be retired."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog.values.envelope import Envelope, Place, Undecryptable
from tidelog.values.keys import Keys, place_of_data_key
from tidelog_events.errors import TidelogError
from tidelog_projections.tables import data_keys

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

_AT_ONCE: Final = 1_000
"""The size of a page of data keys, and of the sample of payloads on which the current key is tested."""


class KeyNotProved(TidelogError):
    """The current key may not be the one that the installation has under its id. Nothing was changed."""


@dataclass(slots=True)
class Rewrapping:
    """What `rewrap_all` did.

    Attributes:
        key: the id of the current key.
        rewrapped: how many data keys were wrapped with it.
        unchanged: how many were already wrapped with it.
        failed: how many cannot be unwrapped.
        error: why the first of them cannot be unwrapped.
    """

    key: str
    rewrapped: int = 0
    unchanged: int = 0
    failed: int = 0
    error: str | None = None


async def rewrap_all(projection: Projection, keys: Keys, *, allow_unused_key: bool = False) -> Rewrapping:
    """Wrap each data key with the current key. It may be repeated, and run while jobs do.

    Raises:
        KeyNotProved: the only copy of each data key is replaced, so a wrong key would lose them all.
    """
    result, is_proved = Rewrapping(keys.current.id), False
    async for page in _pages(projection):
        changes: list[tuple[str, bytes, bytes]] = []
        for row, old in page:
            try:
                new = keys.rewrap(data_keys.key_name(row), old)
            except Undecryptable as error:
                result.failed += 1
                result.error = result.error or str(error)
                continue
            if new == old:
                result.unchanged += 1
            else:
                changes.append((row, old, new))
        if changes:
            if not is_proved:
                await _prove(projection, keys, allow_unused_key=allow_unused_key)
                is_proved = True
            result.rewrapped += await projection.read(data_keys.replace, changes)
    return result


async def _prove(projection: Projection, keys: Keys, *, allow_unused_key: bool) -> None:
    """Raise `KeyNotProved` unless the current key decrypts the `_envelopes` that name its id.

    There must be at least one such envelope, unless `allow_unused_key` is set.
    """
    key, is_used = keys.current, False
    async for what, envelope, place in _envelopes(projection, key.id):
        try:
            key.decrypt(envelope, place)
        except Undecryptable:
            raise KeyNotProved(
                f"Nothing was changed: the key {key.id} of this process does not decrypt {what}, which names "
                "that key. Check that all processes have the same key under this id. If they do, the value "
                "is damaged: delete it, and repeat the command."
            ) from None
        is_used = True
    if not is_used and not allow_unused_key:
        raise KeyNotProved(
            f"Nothing was changed: no data key, job or schedule is encrypted with key {key.id} yet, so it "
            "cannot be checked against the key of the other processes. Let one of those enqueue a job "
            "without a data_key or with a new one, and repeat the command. If you have checked yourself "
            "that they have this very key, add --allow-unused-key instead."
        )


async def _envelopes(projection: Projection, key_id: str) -> AsyncIterator[tuple[str, Envelope, Place]]:
    """All data keys and some payloads that name a key, each with a description and its place."""
    async for page in _pages(projection):
        for row, wrapped in page:
            if (envelope := Envelope.parse(wrapped)) is not None and envelope.key == key_id:
                name = data_keys.key_name(row)
                yield f"the data key {name!r}", envelope, place_of_data_key(name)
    prefix = f'{{"$encrypted":1,"key":"{key_id}","data":'
    for owner, queue, wire_name, payload in await projection.read(data_keys.payloads, prefix, _AT_ONCE):
        if (envelope := Envelope.parse(payload)) is not None:
            yield f"the payload of {owner}", envelope, Place("payload", queue, wire_name)


async def _pages(projection: Projection) -> AsyncIterator[list[tuple[str, bytes]]]:
    after = ""
    while page := await projection.read(data_keys.page, after, _AT_ONCE):
        yield page
        after = page[-1][0]
