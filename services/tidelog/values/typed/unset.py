"""Finds the unset fields of models, and restores those that `unset_writer.py` has stored (ADR 26).

A partial update applies `model_dump(exclude_unset=True)`, and would otherwise reset every other field.
pydantic's own `exclude_unset` leaves out too much: a value from a factory such as `uuid4`, what was appended
to a default list, and the `Literal` that tells the classes of a union apart. These count as set.
"""

import dataclasses
import enum
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import reduce
from operator import getitem
from typing import Any, Final, Generic, Literal, NamedTuple, TypeAlias, TypeVar, cast, get_args

from pydantic import BaseModel, RootModel, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from tidelog.values.typed.roundtrip import MASK, SCALARS, SECRETS, difference
from tidelog_events.jsontext import Json, dumps, loads
from tidelog_events.unset_fields import JsonPath, load_complete, take_unset_fields

T = TypeVar("T")

_COLLECTIONS: Final = (list, dict, set, frozenset, tuple)
_LITERAL: Final[object] = type(Literal[0])

ALL_FIELDS: Final[Mapping[str, Any]] = {"round_trip": True, "fallback": lambda _: MASK}
"""The options of a dump that has the unset fields too. It masks a sentinel as it masks a secret."""

Exclude: TypeAlias = dict[Any, Any]
"""The parts that a dump leaves out, as pydantic takes them."""


class Omit(enum.Enum):
    """Which unset fields are omitted from their own places, if they equal their defaults.

    The last release takes a field in its own place for set, and gives any other its default.
    """

    ALL = enum.auto()
    EMPTY = enum.auto()
    """Those that are None or an empty collection."""
    NONE = enum.auto()


def unset_fields(value: object, omit: Omit = Omit.ALL) -> tuple[Exclude, Exclude]:
    """The unset fields of the models in a value, and the fields that are omitted from their places."""
    items: Iterable[tuple[Any, object]]
    declared: Mapping[str, FieldInfo] = {}
    given: Container[str] = ()
    if not isinstance(value, BaseModel):
        items = _items_of(value)
    elif value.__pydantic_root_model__:
        return unset_fields(cast("RootModel[Any]", value).root, omit)
    else:
        items, declared, given = vars(value).items(), value.__pydantic_fields__, value.__pydantic_fields_set__
    unset: Exclude = {}
    omitted: Exclude = {}
    for key, item in items:
        if key in declared and key not in given:
            is_unset, is_omitted = _field_rule(declared[key], item, omit)
            if is_unset:
                unset[key] = True
            if is_omitted:
                omitted[key] = True
                continue
        if type(item) not in SCALARS:
            unset_within, omitted_within = unset_fields(item, omit)
            if unset_within:
                unset.setdefault(key, unset_within)
            if omitted_within:
                omitted[key] = omitted_within
    return unset, omitted


def _field_rule(field: FieldInfo, value: object, omit: Omit) -> tuple[bool, bool]:
    """Whether a field that nobody has set is stored as unset, and whether it is omitted from its place."""
    if _is_tag(field):
        return False, False
    if not _is_default(field, value):
        # Nobody can change a hashable value in place, so it is the default of an earlier deploy.
        return field.default_factory is None and type(value).__hash__ is not None, False
    is_omitted = omit is Omit.ALL or (omit is Omit.EMPTY and (value is None or _is_empty(value)))
    return not isinstance(value, SECRETS), is_omitted  # a serializer would reveal a secret


def _items_of(value: object) -> Iterable[tuple[Any, object]]:
    if isinstance(value, list | tuple):
        return enumerate(value)
    if isinstance(value, dict | Mapping):
        return value.items()
    if dataclasses.is_dataclass(value):
        return ((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
    return ()


def _is_default(field: FieldInfo, value: object) -> bool:
    """Whether a reader with the same code gets this value if the JSON lacks the field."""
    if field.default_factory is None:
        return value is field.default or difference(field.default, value) is None
    if isinstance(value, BaseModel) and cast("object", field.default_factory) is type(value):
        _, omitted = unset_fields(value)
        return omitted == dict.fromkeys(value.__pydantic_fields__, True)
    return _is_empty(value)  # in place of None, a factory such as `current_user` may give a value


def _is_empty(value: object) -> bool:
    return isinstance(value, _COLLECTIONS) and not value


def _is_tag(field: FieldInfo) -> bool:
    hint: object = field.annotation
    return type(hint) is _LITERAL and len(get_args(hint)) == 1


class _UnsetField(NamedTuple):
    """A stored unset field. `path` leads to its object, which is `parent`."""

    path: JsonPath
    parent: dict[str, Json]
    name: str
    value: Json


@dataclasses.dataclass(frozen=True, slots=True)
class UnsetReader(Generic[T]):
    """Reads stored JSON as a type. Its unset fields get their stored values, and are unset again.

    Validators see the fields that the writer's validators saw, and defaults need not be valid input. So the
    JSON is validated without its unset fields, and gets only those for which the type has another default.

    Attributes:
        dump: writes a value by its aliases, with `ALL_FIELDS`.
        has_iterators: whether a value may have iterators, which a dump uses up.
    """

    dump: Callable[[T], object]
    has_iterators: bool

    def read(self, text: bytes, validate: Callable[[bytes], T]) -> T:
        """The value in JSON that has unset fields. Raises what `validate` raises."""
        stored = loads(text)
        omitted = _omit_unset_fields(stored)
        added: list[_UnsetField] = []
        original: T | None = None
        while omitted:
            try:
                value = _without_removed_fields(stored, added, validate)
                original = original if added else value
                # With added fields, a union may choose another class. So the equal ones are compared again.
                omitted, changed = _compare(omitted, self.dump(value))
                if not changed and not self.has_iterators:
                    return _marked_as_unset(value, added, original)
            except Exception:  # noqa: BLE001  a field may have lost its default, or a validator may need it
                omitted, changed = [], omitted
            if not changed:
                break
            for each in changed:
                name = _input_name(_model_at(original, each.path), each.name)
                each.parent[name] = each.value
                added.append(each._replace(name=name))
        return _marked_as_unset(_without_removed_fields(stored, added, validate), added, original)


def _omit_unset_fields(stored: Json) -> list[_UnsetField]:
    """Remove the unset fields from a JSON value, and return them."""
    omitted = []
    for path, parent, unset in take_unset_fields(stored):
        for name, value in unset.items():
            own = parent.get(name, value)
            # A field that has another value beside the member was edited, and is therefore set.
            if own == value or load_complete(dumps(own)) == value:
                parent.pop(name, None)
                omitted.append(_UnsetField(path, parent, name, value))
    return omitted


def _without_removed_fields(stored: Json, added: list[_UnsetField], validate: Callable[[bytes], T]) -> T:
    """Validate the JSON. A model that forbids extra fields does not get the added ones that it lacks."""
    try:
        return validate(dumps(stored))
    except ValidationError as error:
        unknown = {each["loc"][-1] for each in error.errors() if each["type"] == "extra_forbidden"}
        removed = [each for each in added if each.name in unknown and each.name in each.parent]
        if len(removed) != error.error_count():  # other classes of a union may have refused the fields
            raise
    for each in removed:
        del each.parent[each.name]
    return validate(dumps(stored))


def _compare(fields: list[_UnsetField], dumped: Any) -> tuple[list[_UnsetField], list[_UnsetField]]:
    """The fields that have their stored value in a dump, and the others."""
    equal: list[_UnsetField] = []
    changed: list[_UnsetField] = []
    for field in fields:
        try:
            is_equal = reduce(getitem, field.path, dumped)[field.name] == field.value
        except LookupError, TypeError:
            is_equal = False
        (equal if is_equal else changed).append(field)
    return equal, changed


def _marked_as_unset(value: T, added: list[_UnsetField], original: object) -> T:
    """`original` was read without the added fields. So it shows what is set, even if a field was renamed."""
    for field in added:
        if (model := _model_at(value, field.path)) is None:
            continue
        before, given = _model_at(original, field.path), model.__pydantic_fields_set__
        if before is None or type(before) is not type(model):
            given.discard(_attribute_for(model, field.name))
        else:
            given.intersection_update(before.__pydantic_fields_set__)
        if model.__pydantic_extra__ and field.name not in given:
            model.__pydantic_extra__.pop(field.name, None)  # the field was removed
    return value


def _model_at(value: Any, path: JsonPath) -> BaseModel | None:
    """The model that an object of the JSON has become. A `dict` or a dataclass has no unset fields."""
    value = _without_root(reduce(_part_of, path, value))
    return value if isinstance(value, BaseModel) else None


def _part_of(value: Any, key: str | int) -> object:
    """What a key of the JSON has become in the value. None if a validator has changed the shape."""
    value = _without_root(value)
    if isinstance(key, int):
        return value[key] if isinstance(value, Sequence) and key < len(value) else None
    if not isinstance(value, Mapping):
        return getattr(value, _attribute_for(value, key), None)
    if key in value:
        return value[key]
    names = to_jsonable_python(dict.fromkeys(value), serialize_unknown=True)  # keys such as numbers
    return dict(zip(names, value.values(), strict=False)).get(key)


def _without_root(value: Any) -> Any:
    while isinstance(value, RootModel):
        value = value.root
    return value


def _attribute_for(value: object, key: str) -> str:
    """The name of the field that a model or a dataclass writes or reads under this key."""
    fields: Mapping[str, FieldInfo] = getattr(value, "__pydantic_fields__", {})
    for name, field in fields.items():
        if key == field.serialization_alias or key in _input_aliases(field):
            return name
    return key


def _input_name(model: BaseModel | None, key: str) -> str:
    """The key under which a model reads a field, which may differ from the key that it writes."""
    name = _attribute_for(model, key)
    if model is None or name not in model.__pydantic_fields__:
        return key
    aliases = _input_aliases(model.__pydantic_fields__[name])
    return aliases[0] if aliases and model.model_config.get("validate_by_alias", True) else name


def _input_aliases(field: FieldInfo) -> list[str]:
    choices = getattr(field.validation_alias, "choices", [field.validation_alias])
    return [each for each in choices if isinstance(each, str)]
