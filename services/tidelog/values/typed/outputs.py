"""Restores the output of a job by the return type of its handler."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from tidelog.values.errors import ValueUnreadable
from tidelog.values.typed.hints import UnfitValue, value_type
from tidelog.values.typed.unions import AMBIGUOUS, is_ambiguous
from tidelog_events.unset_fields import load_complete


class OutputType:
    """The return type of a handler. Raises `TypeError` if no JSON can give a value of that type."""

    def __init__(self, hint: Any) -> None:
        if hint is ...:
            raise TypeError("A copy of a job has lost the type of its output. Call handler.job(…) again.")
        try:
            self._type = value_type(hint)
        except UnfitValue as error:
            raise TypeError(f"The output of the handler {error}.") from None

    def restore(self, job_id: str, text: bytes) -> Any:
        """Raises `ValueUnreadable` unless the JSON fits the type in exactly one way."""
        try:
            return self._decode(text)
        except UnfitValue as error:
            raise ValueUnreadable(
                f"{job_id} has succeeded, but its output {error}. client.result({job_id!r}) returns the JSON."
            ) from None

    def _decode(self, text: bytes) -> Any:
        """Workers write the names of fields, but aliases for a sink or for `ctx.call`. Both are accepted."""
        if self._type.hint is Any:
            return self._type.decode(text)
        if is_ambiguous(self._type, text):
            raise UnfitValue(AMBIGUOUS)
        stored = load_complete(text)
        for naming in ({}, {"by_alias": True}):
            # The check gets a value of its own, since a dump uses up iterators.
            agrees = _agrees(stored, self._type.dump(self._type.decode(text, by_name=True), **naming))
            if agrees:
                return self._type.decode(text, by_name=True)
            if agrees is not None:
                break
        raise UnfitValue(
            "would be misread by its type. Check that no field was renamed, and that validators can run twice"
        )


def _agrees(stored: object, restored: object) -> bool | None:
    """Whether two JSON values agree in their common fields. None if each also has fields of its own.

    So a deploy may add fields or remove fields, but a renamed field does not silently get its default.
    """
    if stored == restored:
        return True
    before, after = Counter(_leaves(stored)), Counter(_leaves(restored))
    lost, gained = {path for path, _ in before - after}, {path for path, _ in after - before}
    if (lost | gained) & {path for path, _ in before} & {path for path, _ in after}:
        return False
    return None if lost and gained else True


def _leaves(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """The scalars and empty containers of a JSON value, with their keys. Sets have no order to compare."""
    if value and isinstance(value, dict):
        for key, item in value.items():
            yield from _leaves(item, (*path, key))
    elif value and isinstance(value, list):
        for item in value:
            yield from _leaves(item, path)
    else:
        yield path, str(value).removesuffix(".0")  # an int may have become a float or a Decimal
