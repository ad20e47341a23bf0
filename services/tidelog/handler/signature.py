"""Converts a handler's arguments and result to JSON and back, by its type hints.

The signature is checked when the job is declared, so mistakes are found at import. What the hints leave open
is checked for each value: a handler receives the arguments that were given, or they are refused.
"""

import inspect
import logging
from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from functools import cached_property, partial
from typing import Annotated, Any, Final, TypeAlias

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PydanticSchemaGenerationError,
    PydanticUserError,
    TypeAdapter,
    ValidationError,
    create_model,
)
from pydantic_core import PydanticUndefined

from tidelog.handler.context import JobContext
from tidelog.handler.hints import (
    UNKNOWN,
    Check,
    Schema,
    check_of,
    has_secret,
    required_object,
    required_secret,
)
from tidelog.handler.secrets import BASE64_PATHS, WithSecrets, revealed, with_bytes
from tidelog.handler.strict_context import StrictContext
from tidelog.util.annotations import HINT_ERRORS, class_of, handler_hints, hinted_class, signature_of
from tidelog.util.arrays import numpy_advice
from tidelog.util.declarations import hidden_coroutine
from tidelog.values.typed.decoding import decodes_base64, misread, with_lists
from tidelog.values.typed.hints import UnfitValue, kinds_in, nodes_in, value_type
from tidelog.values.typed.roundtrip import (
    MASK,
    NOT_ENCRYPTED,
    Loss,
    difference,
    first_error,
    is_json,
    kind_of_error,
    omission,
)
from tidelog.values.typed.unset import ALL_FIELDS, Exclude, Omit, UnsetReader
from tidelog.values.typed.unset_writer import PlainForm, write_unset_fields
from tidelog_events.errors import TidelogError
from tidelog_events.jsontext import NULL, JsonBytes, from_json_types, from_python
from tidelog_events.unset_fields import UNSET_FIELDS, has_unset_fields

_logger = logging.getLogger(__name__)


class DefinitionError(TidelogError):
    """A declaration of a job or a schedule is wrong."""


class InvalidArguments(TidelogError):
    """An argument of `handler.job(...)` does not match its type hint, or would not reach the handler equal.

    The message names the argument and the remedy, but not the value.
    """


class PayloadUndecodable(TidelogError):
    """A payload does not match the handler's type hints."""


class OutputNotJson(TidelogError):
    """The return value of a handler cannot be converted to JSON, or not all of it."""


_UNSUPPORTED: Final[dict[Any, str]] = {
    inspect.Parameter.VAR_POSITIONAL: "takes *{name}",
    inspect.Parameter.VAR_KEYWORD: "takes **{name}",
    inspect.Parameter.POSITIONAL_ONLY: "takes {name!r} by position only",
}
# By default pydantic writes NaN as null. "constants" keeps it, so that it is rejected with a message.
_CONFIG = ConfigDict(extra="forbid", ser_json_inf_nan="constants", hide_input_in_errors=True)
_DUMPS: Final[tuple[dict[str, Any], ...]] = (
    {"by_alias": True},  # has computed fields, which other readers of the payload may use
    {"by_alias": True, "round_trip": True},  # for `Json[...]`, and models that forbid their computed fields
    {"by_alias": False, "round_trip": True},  # for an alias that is only written
    {"by_alias": True, "round_trip": True, "exclude_unset": True},  # for defaults that are not valid input
)
"""The options of `model_dump`. The payload is the first dump that comes back equal."""
_UNKNOWN_FIELD: Final = ("extra_forbidden", "unexpected_keyword_argument")
_RESERVED_KEY: Final = f"has the key {UNSET_FIELDS!r}, which Tidelog reserves. Pass that JSON as a string"
_MAX_PARSED_DEPTH: Final = 200
"""pydantic reads fewer levels of JSON than it writes."""
_FOR_BYTES: Final = '. For binary fields, give the model ser_json_bytes="base64" and val_json_bytes="base64"'
_MASKED: Final = (
    "is a secret that would not arrive as one. Only arguments may be secrets, and their type hint must say so"
)
"""Takes the place of `NOT_ENCRYPTED` in an application with encryption."""
_DEPENDENCY: Final = (
    "The default of the argument %r of %s is a dependency of FastAPI or taskiq. Tidelog does not resolve it, "
    "so the handler would get the object itself. Open the resource in the handler or in the App's lifespan."
)

Arguments: TypeAlias = tuple[JsonBytes, JsonBytes]
"""A payload, and the same arguments as the digest of a call covers them."""


class HandlerSignature:
    """The arguments and the result of a handler.

    Args:
        function: the handler. If its first parameter is a `JobContext`, this is not an argument of the job.
        what: the job, for error messages ("job 'send-invoice'").
        is_encrypted: whether the application has encryption. Then arguments may be secrets.
        by_alias: whether all models in the result are written with their aliases, as a source reads them.

    Raises:
        DefinitionError: the signature is not supported. The message names the part that is wrong.
    """

    def __init__(
        self,
        function: Callable[..., object],
        what: str,
        *,
        is_encrypted: bool = False,
        by_alias: bool = False,
    ) -> None:
        self._output_options: dict[str, Any] = {"by_alias": True} if by_alias else {}
        self._what = what
        self._is_encrypted = is_encrypted
        parameters = list(signature_of(function).parameters.values())
        context = hinted_class(function, parameters[0], JobContext, StrictContext) if parameters else None
        self.context_name = parameters[0].name if context else None
        self.is_strict = context is StrictContext
        self.is_async = inspect.iscoroutinefunction(function)
        arguments = parameters[1:] if context else parameters
        check_handler(function, arguments, what)
        hints = read_hints(function, arguments, what)
        self.hints: Mapping[str, Any] = {each.name: hints.get(each.name, Any) for each in arguments}
        """The type hint of each argument."""
        self._signature = inspect.Signature(arguments)
        self._positional = [each.name for each in arguments if each.kind is not each.KEYWORD_ONLY]
        self._names = {f"a{number}": parameter.name for number, parameter in enumerate(arguments)}
        self._model = _model(arguments, hints, what, is_encrypted=is_encrypted)
        self._if_secret = _MASKED if is_encrypted else NOT_ENCRYPTED
        self.result_hint: object = hints.get("return", Any)
        self._result = _result_model(self.result_hint, what, self._if_secret)
        checks = {field: check_of(schema) for field, schema in _field_schemas(self._model).items()}
        self._checks = {field: check for field, check in checks.items() if check}
        self._decodes = not self._model.__pydantic_complete__ or decodes_base64(self.schema)

    @property
    def parameters(self) -> list[inspect.Parameter]:
        """The parameters that are arguments of the job."""
        return list(self._signature.parameters.values())

    @property
    def schema(self) -> Schema:
        """pydantic's core schema of the arguments."""
        return self._model.__pydantic_core_schema__

    @cached_property
    def _reader(self) -> UnsetReader[BaseModel]:
        dump = partial(self._by_name, mode="json", options={"by_alias": True, **ALL_FIELDS})
        return UnsetReader(dump, has_iterators="generator" in kinds_in(self.schema))

    @cached_property
    def keeps_extra_fields(self) -> bool:
        """Whether a model of the arguments allows extra fields."""
        return any(node.get("extra_fields_behavior") == "allow" for node in nodes_in(self.schema))

    @cached_property
    def takes_sets(self) -> bool:
        """Whether the type hints of the arguments have a set."""
        return not kinds_in(self.schema).isdisjoint({"set", "frozenset"})

    @cached_property
    def takes_secrets(self) -> bool:
        """Whether arguments may be secrets, and their type hints have one."""
        return self._is_encrypted and has_secret(self.schema)

    @property
    def result_schema(self) -> Schema:
        """pydantic's core schema of a model whose field `value` is the result."""
        return self._result.__pydantic_core_schema__

    def encode_arguments(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Arguments:
        """The payload for these arguments: a JSON object. The worker fills in those that are not given.

        Raises:
            TypeError: an argument is missing or unknown.
            InvalidArguments: an argument does not match its type hint, or would not arrive equal.
        """
        given = self._named(args, kwargs) if args else kwargs
        if self._decodes:
            given = with_lists(dict(given))
        try:
            model = self._model.model_validate(given)
        except ValidationError as error:
            self._bind(args, kwargs)  # raises a TypeError if an argument is missing or unknown
            reason = first_error(error) + numpy_advice(error.errors()[0]["input"])
            raise InvalidArguments(f"The arguments of {self._what} are wrong: {reason}") from None
        if not self._checks:
            payload = self._dump(model, _DUMPS[0])[1]
            return payload, payload
        return self._checked_payload(model, given)

    def _checked_payload(self, model: BaseModel, given: Mapping[str, object]) -> Arguments:
        sent = {field: getattr(model, field) for field in self._checks if field in model.model_fields_set}
        iterators = [field for field, value in sent.items() if isinstance(value, Iterator)]
        sent |= {field: self._items(field, sent[field]) for field in iterators}
        for field, value in sent.items() if self._decodes else ():
            if (loss := misread(given[self._names[field]], value)) is not None:
                raise self._refusal(self._names[field], loss.reason)

        def rewound() -> BaseModel:
            for field in iterators:  # each dump uses them up
                setattr(model, field, iter(sent[field]))
            return model

        refusals: list[InvalidArguments] = []
        for options in _DUMPS:
            try:
                dumped, complete = self._checked_dump(rewound(), sent, options)
            except InvalidArguments as refusal:
                refusals.append(refusal)
                continue
            return self._stored_payload(rewound, sent, options, dumped, complete), complete
        raise refusals[1]  # the refusal of the dump that is meant for a round trip

    def _checked_dump(
        self, model: BaseModel, sent: Mapping[str, object], options: Mapping[str, Any]
    ) -> tuple[dict[str, Any], JsonBytes]:
        """As `_dump`, for a payload that gives what was sent."""
        dumped, payload = self._dump(model, options)
        self._check_arrival(sent, dumped, payload)
        return dumped, payload

    def _stored_payload(
        self,
        model: Callable[[], BaseModel],
        sent: Mapping[str, object],
        options: Mapping[str, Any],
        dumped: dict[str, Any],
        payload: JsonBytes,
    ) -> JsonBytes:
        """The payload with the member for unset fields. `dumped` and `payload` are checked, and lack it."""
        values = {field: sent[field] for field in sent if self._checks[field] is Check.ROUND_TRIP}
        whole = PlainForm(values, dumped, payload)
        by_alias = options["by_alias"]

        def without(fields: Exclude) -> PlainForm:
            if not fields:
                return whole
            return PlainForm(values, *self._checked_dump(model(), sent, {**options, "exclude": fields}))

        return write_unset_fields(
            values,
            Omit.ALL,
            whole=lambda: whole,
            without=without,
            dump=lambda _, fields: self._dump(model(), {**options, "exclude": fields})[0],
            dump_all_fields=lambda _: self._by_name(model(), "json", {"by_alias": by_alias, **ALL_FIELDS}),
            check=lambda plain, text: self._check_arrival(sent, plain.dumped, text),
            by_alias=by_alias,
            marks_root=self.keeps_extra_fields,  # or the last release takes the member for an extra field
        )

    def _items(self, field: str, iterator: Iterator[object]) -> list[object]:
        try:
            return list(iterator)
        except ValidationError as error:  # pydantic validates the items as they are read
            raise self._refusal(self._names[field], f"is wrong: item {first_error(error)}") from None

    def _dump(self, model: BaseModel, options: Mapping[str, Any]) -> tuple[dict[str, Any], JsonBytes]:
        """The given arguments as JSON values by name, and as text. Raises `InvalidArguments`."""
        try:
            dumped = self._by_name(model, "json", options)
            payload = from_json_types(dumped)
            if has_unset_fields(payload):
                name = next(name for name, value in dumped.items() if has_unset_fields(from_python(value)))
                raise self._refusal(name, _RESERVED_KEY)
            if self._is_encrypted and payload.count(MASK.encode()):
                whole = revealed(self._by_name(model, "python", options), dumped)
                if whole != dumped:
                    return whole, WithSecrets(from_python(whole))
            return dumped, payload  # noqa: TRY300
        except (TypeError, ValueError, RuntimeError) as error:
            names = [self._names[f] for f in sorted(model.model_fields_set) if not _can_dump(model, f)]
            raise self._refusal(
                names[0] if names else ", ".join(self._names.values()),
                f"cannot be converted to JSON: {error}. Pass plain data, or an id to look it up"
                + numpy_advice(model),
            ) from None

    def _by_name(self, model: BaseModel, mode: str, options: Mapping[str, Any]) -> dict[str, Any]:
        dumped: dict[str, Any] = model.__pydantic_serializer__.to_python(
            model, mode=mode, include=model.model_fields_set, warnings=False, **options
        )
        return dumped if options["by_alias"] else {self._names[f]: value for f, value in dumped.items()}

    def _read(self, payload: bytes) -> BaseModel:
        """The arguments in a payload. Raises `ValidationError`."""
        if has_unset_fields(payload):
            return self._reader.read(payload, self._parse)
        return self._parse(payload)

    def _parse(self, payload: bytes) -> BaseModel:
        if self._is_encrypted and BASE64_PATHS.encode() in payload and (arguments := with_bytes(payload)):
            return self._model.model_validate(arguments, strict=False)
        return self._model.model_validate_json(payload)

    def _reason(self, loss: Loss) -> str:
        return self._if_secret if loss.is_secret else loss.reason

    def _check_arrival(self, sent: Mapping[str, object], dumped: Mapping[str, Any], payload: bytes) -> None:
        """Read the payload as a worker will. Raises `InvalidArguments` unless that gives what was sent."""
        doubtful = [
            field
            for field, value in sent.items()
            if self._checks[field] is Check.ROUND_TRIP or not is_json(value, dumped[self._names[field]])
        ]
        if not doubtful and payload.count(b"[") + payload.count(b"{") < _MAX_PARSED_DEPTH:
            return
        field, loss = next(iter(doubtful or sent), "a0"), None
        try:
            model = self._read(payload)
            for field in doubtful:
                received = getattr(model, field)
                loss = difference(sent[field], list(received) if isinstance(received, Iterator) else received)
                if loss is not None:
                    break
        except Exception as error:  # noqa: BLE001  validators and `__eq__` are the application's
            raise self._unreadable(sent, dumped, self._names[field], error) from None
        if loss is not None:
            raise self._refusal(self._names[field], self._reason(loss), loss.path)

    def _unreadable(
        self, sent: Mapping[str, object], dumped: Mapping[str, Any], name: str, error: Exception
    ) -> InvalidArguments:
        for field, value in sent.items():  # asterisks or nulls are the cause, if there are any
            loss = omission(value, dumped.get(self._names[field]))
            if loss is not None:
                return self._refusal(self._names[field], self._reason(loss), loss.path)
        detail = type(error).__name__
        if isinstance(error, ValidationError):
            detail, place = first_error(error), error.errors()[0]["loc"]
            name = str(place[0]) if place and place[0] in self._signature.parameters else name
        return self._refusal(
            name,
            f"could not be read from its JSON by the handler ({detail}). Use a simpler type, or give it a "
            "serializer and a validator that undo each other",
        )

    def _refusal(self, name: str, reason: str, path: str = "") -> InvalidArguments:
        return InvalidArguments(f"The argument {name + path!r} of {self._what} {reason}.")

    def _named(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Mapping[str, object]:
        """As `_bind`, but faster, since it leaves missing and unknown arguments to the validation."""
        named = dict(zip(self._positional, args, strict=False), **kwargs)
        return named if len(named) == len(args) + len(kwargs) else self._bind(args, kwargs)

    def _bind(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Mapping[str, object]:
        """The arguments by name. Raises `TypeError`, for an unknown one before a missing one."""
        known = list(self._signature.parameters)
        unknown = next((name for name in kwargs if name not in known), None)
        if unknown is None:
            try:
                return self._signature.bind(*args, **kwargs).arguments
            except TypeError as error:
                advice = ". 'ctx' is an argument unless you write `ctx: JobContext`" if "ctx" in known else ""
                raise TypeError(f"{error}{advice}") from None
        similar = get_close_matches(unknown, known, n=1)
        hint = f"Did you mean {similar[0]!r}?" if similar else f"Its arguments: {', '.join(known) or 'none'}."
        raise TypeError(f"{self._what} has no argument {unknown!r}. {hint}")

    def decode_arguments(
        self, payload: bytes | dict[str, object], *, is_record: bool = False
    ) -> dict[str, object]:
        """The arguments in a payload, or in Python values, by name. `null` means none.

        With `is_record`, dataclasses and typed dicts ignore the fields that a topic's producer has added.

        Raises:
            PayloadUndecodable: the payload does not match the type hints.
        """
        try:
            model = self._validate(payload, is_record=is_record)
        except ValidationError as error:
            if self._is_encrypted:
                raise PayloadUndecodable(kind_of_error(error, self._signature.parameters)) from None
            raise PayloadUndecodable(first_error(error)) from None
        return {self._names[field]: getattr(model, field) for field in model.model_fields_set}

    def _validate(self, payload: bytes | dict[str, object], *, is_record: bool) -> BaseModel:
        try:  # the exact fields come first, since they may choose among the types of a union
            if isinstance(payload, dict):
                return self._model.model_validate(payload)
            return self._read(b"{}" if payload == NULL else payload)
        except ValidationError as error:
            if not is_record or not any(each["type"] in _UNKNOWN_FIELD for each in error.errors()):
                raise
        if isinstance(payload, dict):
            return self._open_model.model_validate(payload)
        return self._open_model.model_validate_json(payload)

    @cached_property
    def _open_model(self) -> type[BaseModel]:
        return type(
            self._model.__name__,
            (self._model,),
            {"model_config": ConfigDict(extra="ignore"), "__module__": __name__},
        )

    def encode_output(self, value: object) -> JsonBytes:
        """The return value as JSON, by its type hint.

        Raises:
            OutputNotJson: it cannot be converted (NaN, a lone surrogate, an unsupported type), or the JSON
                would lack a part of it, such as a secret or the fields of a subclass.
        """
        if value is None:
            return NULL
        try:
            result = self._result.model_construct(value=value)
            dumped = result.model_dump(mode="json", warnings=False, **self._output_options)["value"]
            output = from_json_types(dumped)
            loss = None if is_json(value, dumped) else omission(value, dumped)
            if loss is not None and self._output_options:
                # `omission` does not know the aliases of a plain dataclass, so check again without aliases.
                loss = omission(value, result.model_dump(mode="json", warnings=False)["value"])
        except Exception as error:  # noqa: BLE001  serializers may be the application's
            advice = _FOR_BYTES if isinstance(error, UnicodeDecodeError) else numpy_advice(value)
            raise OutputNotJson(f"the output of {self._what} is not valid JSON: {error}{advice}") from None
        if loss is not None:
            raise OutputNotJson(f"the output{loss.path} of {self._what} {self._reason(loss)}")
        return output

    def encode_for_caller(self, value: object) -> JsonBytes:
        """As `encode_output`, for the child of a call. The caller must get an equal value."""
        if self.result_hint is Any:
            return self.encode_output(value)
        try:
            if self._output_options:  # the output must keep the format that the job type's sink expects
                return value_type(self.result_hint).encode_equal(value, self.encode_output)
            return value_type(self.result_hint).encode_intact(value)
        except UnfitValue as error:
            raise OutputNotJson(
                f"the output of {self._what} would not reach its caller: it {error}{numpy_advice(value)}"
            ) from None


def check_handler(function: Callable[..., object], arguments: list[inspect.Parameter], what: str) -> None:
    """Raise `DefinitionError` unless a worker can call the function with these arguments, for a result."""
    inner = inspect.unwrap(function)
    if isinstance(inner, partial) or not (inspect.isroutine(inner) or inspect.isclass(inner)):
        raise DefinitionError(
            f"The handler of {what} is a {type(inner).__name__} object, whose type hints cannot be read. "
            "Wrap it in a function."
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise DefinitionError(f"The handler of {what} yields. Handlers must return their result.")
    if problem := hidden_coroutine(function):
        raise DefinitionError(problem)
    for each in () if hasattr(function, "__wrapped__") else arguments:  # a decorator may resolve them
        if type(each.default).__name__.startswith("Depend") and hasattr(each.default, "use_cache"):
            _logger.warning(_DEPENDENCY, each.name, what)
    for parameter in arguments:
        unsupported = _UNSUPPORTED.get(parameter.kind)
        if unsupported is not None:
            raise DefinitionError(
                f"The handler of {what} {unsupported.format(name=parameter.name)}. "
                "Payloads have named arguments: declare each of them."
            )


def read_hints(
    function: Callable[..., object], arguments: list[inspect.Parameter], what: str
) -> dict[str, Any]:
    """The hints of a handler's arguments and result. Raises `DefinitionError` if one cannot be read."""
    try:
        return handler_hints(function, [*(each.name for each in arguments), "return"])
    except HINT_ERRORS as error:
        raise DefinitionError(
            f"The type hints of {what} cannot be read: {error}. Import the types at runtime, not only under "
            "TYPE_CHECKING."
        ) from None


def _model(
    parameters: list[inspect.Parameter], hints: Mapping[str, Any], what: str, *, is_encrypted: bool
) -> type[BaseModel]:
    """A model of the parameters. Their names are aliases, since some (`_id`) cannot be field names."""
    fields: dict[str, Any] = {}
    for number, parameter in enumerate(parameters):
        hint = hints.get(parameter.name, Any)
        if class_of(hint) in (JobContext, StrictContext):
            raise DefinitionError(
                f"The JobContext of {what} must come first; it is the parameter {parameter.name!r}."
            )
        schema = _schema_of(hint, f"the argument {parameter.name!r} of {what}")
        if parameter.default is inspect.Parameter.empty:
            _check_required(parameter.name, schema, what, is_encrypted=is_encrypted)
        # None only marks the argument as optional; the function's own default applies.
        default = PydanticUndefined if parameter.default is inspect.Parameter.empty else None
        fields[f"a{number}"] = (Annotated[hint, Field(alias=parameter.name)], default)
    model: type[BaseModel] = create_model(f"Arguments of {what}", __config__=_CONFIG, **fields)
    return model


def _check_required(name: str, schema: Schema, what: str, *, is_encrypted: bool) -> None:
    """Raise `DefinitionError` if no payload can give this argument."""
    if (path := required_object(schema)) is not None:
        raise DefinitionError(
            f"The argument {name + path!r} of {what} is a function, class or object that no JSON can give. "
            "Take its name or id instead."
        )
    if not is_encrypted and (path := required_secret(schema)) is not None:
        # No error: the handler can still read payloads that were written without `.job(...)`.
        _logger.warning(
            "The argument %r of %s %s. `.job(...)` will refuse it.", name + path, what, NOT_ENCRYPTED
        )


def _field_schemas(model: type[BaseModel]) -> Mapping[str, Schema]:
    if not model.__pydantic_complete__:
        return dict.fromkeys(model.model_fields, UNKNOWN)
    schema: Schema = model.__pydantic_core_schema__
    while "fields" not in schema:
        schema = schema["schema"]
    fields: Mapping[str, Schema] = schema["fields"]
    return fields


def _can_dump(model: BaseModel, field: str) -> bool:
    try:
        from_python(model.model_dump(mode="json", include={field}, warnings=False))
    except TypeError, ValueError, RuntimeError:
        return False
    return True


def _result_model(hint: Any, what: str, if_secret: str) -> type[BaseModel]:
    """A model around the result, since `_CONFIG` needs one."""
    if (path := required_secret(_schema_of(hint, f"the result of {what}"))) is not None:
        raise DefinitionError(f"The result{path} of {what} {if_secret}.")
    model: type[BaseModel] = create_model(f"Result of {what}", __config__=_CONFIG, value=(hint, ...))
    return model


def _schema_of(hint: Any, what: str) -> Schema:
    try:
        schema = TypeAdapter(hint).core_schema
    except (PydanticUserError, TypeError, NameError) as error:
        reason = str(error).partition("\n")[0]
        if isinstance(error, PydanticSchemaGenerationError):  # its advice is about the config of a model
            reason = f"{reason.partition('. Set ')[0]}. Use a model, a dataclass or plain JSON values"
        raise DefinitionError(f"pydantic cannot convert the type hint of {what} to JSON: {reason}") from None
    return schema if isinstance(schema, dict) else UNKNOWN
