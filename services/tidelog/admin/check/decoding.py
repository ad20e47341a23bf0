"""Decodes payloads and steps as a worker does, and names what is wrong without quoting them.

The messages and paths of pydantic's errors may have values and keys. So a cause has only the type of an
error, and names that the application's code declares.
"""

from collections.abc import Callable, Iterator, Sequence
from inspect import Parameter, Signature
from typing import Any, Final, NamedTuple, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails
from pydantic_core.core_schema import ErrorType

from tidelog.admin.check.shapes import HIDDEN_KEY, MAX_ITEMS, holds_for_shape
from tidelog.admin.check.step_types import StepCall, masked_names, step_calls
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.durable.old_data import OldFailures, UnknownBranch, has_old_failures
from tidelog.handler.durable.versions import NEEDS_CONTEXT, Past, version_conflict
from tidelog.handler.signature import PayloadUndecodable
from tidelog.topics.source_record import StoredRecord
from tidelog.values.typed.hints import UnfitValue, nodes_in
from tidelog_events.steps import CALL_TRIES, CANCEL_MARKS, StepKind, StepValue, is_failure_record
from tidelog_events.unset_fields import UNSET_FIELDS, load_complete

_ERROR_TYPES: Final = frozenset(get_args(ErrorType))
_CONVERTERS: Final = ("function-before", "function-wrap")
_NEW_VERSION: Final = "Raise the `version` of the job type"
_PHRASES: Final = {"missing": "is missing", "extra_forbidden": "is not expected"}


def is_untyped(step: StepValue) -> bool:
    """Whether the value of a step is Tidelog's own, so that no type hint of the application applies to it."""
    is_own = step.kind in CALL_TRIES or not CANCEL_MARKS.isdisjoint(step.marks or ())
    return is_own or is_failure_record(step.name, step.kind)


class Misfit(NamedTuple):
    """Why a job cannot run. `is_certain` is false if the example values of a shape may be to blame."""

    cause: str
    outcome: str = "quarantined"
    is_certain: bool = True


UNKNOWN_PATH: Final = Misfit("Whether a durable handler still meets its recorded steps", is_certain=False)


class Decoder:
    """Checks the jobs of one type. With `is_shape`, their values are examples of shapes.

    Attributes:
        names: the arguments, fields and aliases in the types of the handler and its steps.
    """

    def __init__(self, definition: AnyJobDefinition, *, is_shape: bool) -> None:
        self._definition = definition
        self._is_shape = is_shape
        self._calls, self._has_all_calls = step_calls(definition)
        schemas = [definition.signature.schema, *(c.returns.schema for c in self._calls if c.returns)]
        nodes = list(nodes_in(schemas))
        self.names = {UNSET_FIELDS, *(name for node in nodes for name in _names(node))}
        if definition.task_signature is not None:
            self.names |= set(definition.task_signature.parameters)
        self.has_source = definition.source is not None
        self._has_converters = any(
            node.get("type") in _CONVERTERS or node.get("custom_init") for node in nodes
        )

    def arguments_in(self, payload: bytes) -> bytes | None:
        """Convert a source's record to the payload that `handler.job(...)` would create.

        Other payloads are returned unchanged. Returns None if only a worker can decode the record.
        """
        source = self._definition.source
        if source is None or (stored := StoredRecord.parse(payload)) is None:
            return payload
        return None if source.decode else stored.as_payload(self._definition.signature.parameters[0].name)

    def check_payload(self, payload: bytes, *, quotes_keys: bool, is_record: bool) -> Misfit | None:
        """What is wrong with a decrypted payload, if anything."""
        try:
            arguments = self._definition.signature.decode_arguments(payload, is_record=is_record)
        except PayloadUndecodable as error:
            # An unknown key at the top is an argument of an earlier release. Workers log it too.
            return self._explain(error, payload, is_argument=lambda key: quotes_keys and key.isidentifier())
        except Exception as error:  # noqa: BLE001  validators are the application's
            return self._raised(error)
        signature = self._definition.task_signature
        return None if signature is None else self._check_task(signature, arguments)

    def check_types(self, *, has_steps: bool) -> Misfit | None:
        """What is wrong with the types of the handler's steps, whatever a job has recorded."""
        name = next((call.name for call in self._calls if call.is_unfit), None)
        cause = f"the type of the step `{name}` is not imported at run time, or cannot be stored"
        return None if name is None else Misfit(cause, "quarantined" if has_steps else "dead-lettered")

    def check_context(self, *, has_begun: bool) -> Misfit | None:
        """What is wrong if the handler takes no `StrictContext`. `has_begun` is as in `JobShape`."""
        if self._definition.version is not None:
            return None
        if has_begun:
            return Misfit(NEEDS_CONTEXT)
        if self._calls:
            return Misfit("steps need a `StrictContext`, not a `JobContext`", "dead-lettered")
        return None

    def check_path(self, steps: Sequence[StepValue], *, has_middleware: bool) -> Misfit | None:
        """Why a durable handler would not replay these steps. Middleware may have steps of its own."""
        version = self._definition.version
        if (conflict := version_conflict(steps, version)) is not None:
            return Misfit(conflict)
        if version is not None and has_old_failures(steps):
            try:
                OldFailures(steps, str)
            except UnknownBranch as error:
                return Misfit(masked_names(str(error), self._calls))
        names = Past(steps, version or 0, self._definition.removed_steps).required
        if version is None or not steps or not (names or self._is_shape):
            return None
        if self._is_shape or not self._has_all_calls:
            return UNKNOWN_PATH
        lines = [min((call.line for call in self._calls if call.matches(name)), default=0) for name in names]
        if 0 in lines:
            if has_middleware:
                return UNKNOWN_PATH
            return Misfit(f"the handler no longer has a recorded step. {_NEW_VERSION}", "dead-lettered")
        recorded = {step.origin[0] for step in steps}
        for call in self._calls:
            if call.is_unconditional and call.line < max(lines) and not any(map(call.matches, recorded)):
                return Misfit(
                    f"the new step `{call.name}` comes before a recorded one. {_NEW_VERSION}", "dead-lettered"
                )
        return None

    def calls_of(self, step: StepValue) -> list[StepCall]:
        """The calls that may read a step. Empty unless all their types are known."""
        calls = [call for call in self._calls if call.matches(step.name) and not is_untyped(step)]
        return calls if all(call.returns for call in calls) else []

    def check_step(self, step: StepValue, calls: list[StepCall]) -> Misfit | None:
        """What is wrong with a decrypted step. The calls may be in different branches, so one must fit."""
        problems = [self._check_call(step, call) for call in calls]
        if None in problems:
            return None
        problem = min(filter(None, problems), key=lambda each: each.is_certain)
        return problem._replace(cause=f"in the step `{calls[0].name}`, {problem.cause}")

    def _check_call(self, step: StepValue, call: StepCall) -> Misfit | None:
        if step.kind is StepKind.TIMEOUT and call.kind is StepKind.SIGNAL:
            return None
        if step.kind is not call.kind:
            recorded, wanted = (
                "call" if each.kind is StepKind.OUTPUT else each.kind.lower() for each in (step, call)
            )
            return Misfit(f"a {recorded} is recorded, not a {wanted}", "dead-lettered")
        try:
            if call.returns is not None:
                call.returns.decode(step.value)
        except UnfitValue as error:
            return self._explain(error, step.value)
        except Exception as error:  # noqa: BLE001  validators are the application's
            return self._raised(error)
        return None

    def _raised(self, error: Exception) -> Misfit:
        return Misfit(f"a validator raises {type(error).__name__}", "failed", not self._is_shape)

    def _explain(
        self, error: Exception, text: bytes, is_argument: Callable[[str], bool] | None = None
    ) -> Misfit:
        details = error.__context__
        assert isinstance(details, ValidationError)  # noqa: S101  both decoders raise while they handle one
        errors = details.errors(include_url=False, include_context=False, include_input=False)
        certain = errors
        if self._is_shape:
            example = load_complete(text)
            certain = [each for each in errors if self._is_certain(each, example, is_argument is not None)]
        wrong = (certain or errors)[0]
        path = ".".join(
            part
            if isinstance(part, str)
            and (part in self.names or (not depth and is_argument and is_argument(part)))
            else "*"
            for depth, part in enumerate(wrong["loc"])
        )
        kind = wrong["type"] if wrong["type"] in _ERROR_TYPES else "value_error"
        subject = f"`{path}`" if path else "the value"
        if not certain:
            return Misfit(subject, is_certain=False)
        return Misfit(f"{subject} {_PHRASES.get(kind, f'does not fit its type ({kind})')}")

    def _is_certain(self, error: ErrorDetails, example: Any, is_payload: bool) -> bool:
        """Whether an error in an example value would also occur with the real values.

        A before-validator may repair real values, but it cannot repair the names of arguments.
        """
        is_about_argument = is_payload and len(error["loc"]) == 1 and error["type"] in _PHRASES
        if self._has_converters and not is_about_argument:
            return False
        return error["type"] in _ERROR_TYPES and holds_for_shape(error, example)

    def _check_task(self, signature: Signature, arguments: dict[str, Any]) -> Misfit | None:
        """Django calls a task without converting anything, so only the names and the number must fit."""
        args, kwargs = arguments.get("args") or [], arguments.get("kwargs") or {}
        is_certain = not (self._is_shape and (HIDDEN_KEY in kwargs or len(args) == MAX_ITEMS))
        try:
            given = signature.bind_partial(*args, **kwargs).arguments
        except TypeError:
            return Misfit("the task does not take one of the arguments", "failed", is_certain)
        for name, parameter in signature.parameters.items():
            is_variadic = parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
            if name not in given and parameter.default is Parameter.empty and not is_variadic:
                return Misfit(f"`{name}` is missing", "failed", is_certain)
        return None


def _names(node: dict[str, Any]) -> Iterator[str]:
    fields = node.get("fields") if isinstance(node.get("type"), str) else None
    found = [*(fields if isinstance(fields, dict) else ()), node.get("name"), node.get("validation_alias")]
    for name in found:
        if isinstance(name, list):  # the choices and paths of an alias
            found += name
        elif isinstance(name, str):
            yield name
