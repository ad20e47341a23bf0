"""Writes arguments, steps, signals and outputs with the member for their unset fields (ADR 26)."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from tidelog.values.typed.roundtrip import MASK, SCALARS
from tidelog.values.typed.unset import Exclude, Omit, unset_fields
from tidelog_events.jsontext import Json, JsonBytes, NotStorable, dumps, from_python
from tidelog_events.unset_fields import UNSET_FIELDS


class PlainForm(NamedTuple):
    """A value as the last release writes it: without the member.

    Attributes:
        value: the value, or what its type converts it to, such as a model for a `dict`.
        dumped: the value in the types of JSON.
    """

    value: object
    dumped: Any
    text: JsonBytes


def write_unset_fields(
    value: object,
    omit: Omit,
    *,
    whole: Callable[[], PlainForm],
    without: Callable[[Exclude], PlainForm] | None = None,
    dump: Callable[[object, Exclude], object],
    dump_all_fields: Callable[[object], object],
    check: Callable[[PlainForm, JsonBytes], object] | None = None,
    by_alias: bool = True,
    marks_root: bool = False,
) -> JsonBytes:
    """The JSON of a value. If a serializer, a validator or a union needs the unset fields, they count as set.

    Args:
        value: the value to write.
        omit: which unset fields the last release leaves out of such a value.
        whole: gives the form with all fields. Only its errors are passed on.
        without: gives the form without these fields. It raises unless that form gives the value.
        dump: writes a value without these fields.
        dump_all_fields: writes a value with `ALL_FIELDS`.
        check: raises unless this JSON gives the value.
        by_alias: whether the dumps use aliases. Otherwise a reader validates defaults that have an alias.
        marks_root: whether the outermost object gets an empty member, which the last release refuses.
    """
    unset, omitted = unset_fields(value, omit)
    plain = None
    if without is not None and (unset or omitted):
        with suppress(Exception):  # serializers and validators are the application's
            plain = without(omitted)
    if plain is None:
        plain, omitted = whole(), {}
    if plain.value is not value:
        unset, _ = unset_fields(plain.value)
    if not unset:
        return plain.text
    with suppress(Exception):
        given = plain.dumped if omitted == unset else dump(plain.value, unset)
        marked = _with_members(plain.dumped, given, dump_all_fields(plain.value))
        if marks_root:
            marked = {**marked, UNSET_FIELDS: {}}
        text = type(plain.text)(_json_of(marked))  # its class says whether it has secrets
        if check is not None and (given != plain.dumped or not by_alias):
            check(plain, text)
        return text
    return plain.text


def _with_members(stored: Any, given: Any, complete: Any) -> Any:
    """A dump whose objects have the member for their unset fields. The arguments are dumps of one value.

    Args:
        stored: the dump that gets the members. It lacks the omitted fields, and must give the value.
        given: the dump without the unset fields.
        complete: the dump with `ALL_FIELDS`.
    """
    kind = type(complete)
    if type(stored) is not kind or type(given) is not kind or given == complete:
        return stored
    if kind is list and len(stored) == len(given) == len(complete):
        return list(map(_with_members, stored, given, complete, strict=True))
    if kind is not dict:
        return stored
    marked = dict(stored)
    unset = {}
    for key, item in complete.items():
        if key not in given and _can_store(item):
            unset[key] = item
        if key in stored and type(item) not in SCALARS:
            marked[key] = _with_members(stored[key], given.get(key, stored[key]), item)
    if unset:
        marked[UNSET_FIELDS] = unset
    return marked


def _json_of(dumped: Json) -> JsonBytes:
    """Write a dump whose parts are known to be storable. That is faster than `from_python`."""
    try:
        return dumps(dumped)
    except TypeError:  # a subclass of a type of JSON
        return from_python(dumped)


def _can_store(default: Json) -> bool:
    """JSON cannot hold some defaults, such as infinity, and must not hold a secret."""
    if default is None or type(default) in (str, int, bool):
        return default != MASK
    try:
        return not default or MASK not in from_python(default).decode()
    except NotStorable:
        return False
