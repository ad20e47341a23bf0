"""The options that a job type gives to each of its jobs (docs/how-to/job-types.md)."""

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from tidelog.client.building.debounce import Debounce, encoded_debounce
from tidelog.client.building.job_options import PriorityName, TagLike, encoded_options, encoded_tags
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob
from tidelog.client.invalid import InvalidCommand
from tidelog.handler.signature import DefinitionError, HandlerSignature, InvalidArguments, PayloadUndecodable
from tidelog.handler.templates import Template
from tidelog.handler.value_places import ValuePlace, has_validators, text_at
from tidelog_events.causes import changed_by_validator
from tidelog_events.declarations import DeclaredDebounce, JobTypeDeclaration
from tidelog_events.declared_options import KEY_OPTIONS, TextOf, declared_options, find_changed_value
from tidelog_events.identity import DEFAULT_QUEUE, QueueName
from tidelog_events.instants import from_seconds
from tidelog_events.jsontext import NULL, Json
from tidelog_events.options import OptionTrait, options_with
from tidelog_events.retry import DEFAULT_RETRY
from tidelog_events.template_values import UnfitArgument
from tidelog_events.wire import Tags


class TypeOptions(TypedDict, total=False):
    """The keyword arguments of `job_type` that `App.job` and `App.chunk` take too."""

    queue: str
    priority: PriorityName | int
    key: str | None
    unique_key: str | None
    concurrency_key: str | None
    order_key: str | None
    continue_on_failure: bool
    debounce: Debounce | None
    data_key: str | None
    tags: Sequence[TagLike]


class DeclaredOptions:
    """Derives `JobRequest.options` from a payload, so a job gets the same ones with and without its types.

    Attributes:
        declaration: the queue and the options, as the log has them.
        constants: the options without templates.

    Raises:
        DefinitionError: an option is wrong, or no job could have all of them.
    """

    def __init__(self, wire_name: str, signature: HandlerSignature, given: TypeOptions) -> None:
        self._wire_name = wire_name
        self._what = f"job {wire_name!r}"
        self._signature = signature
        self._defaults = {each.name: each.default for each in signature.parameters}
        self._templates: list[Template] = []
        self.constants: dict[str, Json] = {}
        try:
            declared = self._checked(given)
        except (InvalidCommand, TypeError) as error:
            reason = error.message if isinstance(error, InvalidCommand) else error
            raise DefinitionError(f"The options of {self._what} are wrong: {reason}.") from None
        names = dict.fromkeys(name for template in self._templates for name in template.names)
        self._paths = {name: name.split(".") for name in names}
        self.declaration = JobTypeDeclaration(
            QueueName(given.get("queue", DEFAULT_QUEUE)),
            values=tuple(ValuePlace(name, signature).value for name in names),
            has_validators=any(has_validators(signature.hints[path[0]]) for path in self._paths.values()),
            **declared,
        )

    @property
    def has_templates(self) -> bool:
        """Whether it has keys, tags or a debounce."""
        return bool(self._templates)

    def of(self, payload: bytes) -> dict[str, Json]:
        """The options for a payload. A template needs it to fit the hints. Raises `InvalidArguments`."""
        if not self._paths:
            return self.of_arguments({})
        try:
            arguments = self._signature.decode_arguments(payload)
        except PayloadUndecodable as error:
            raise InvalidArguments(f"The arguments of {self._what} are wrong: {error}") from None
        return self.of_arguments(arguments)

    def of_arguments(self, given: Mapping[str, object]) -> dict[str, Json]:
        """The options for decoded arguments. Raises `InvalidArguments`."""
        if not self._templates:
            return self.constants
        try:
            return declared_options(self._wire_name, self.declaration, self.texts_of(given))
        except UnfitArgument as error:
            raise InvalidArguments(
                f"The {error.option} of {self._what} needs {error.argument}, which {error.problem}."
            ) from None

    def texts_of(self, given: Mapping[str, object]) -> TextOf:
        """The texts of the values in decoded arguments."""
        arguments = {**self._defaults, **given}

        def text_of(name: str) -> str | None:
            path = self._paths[name]
            return text_at(arguments[path[0]], path[1:], name)

        return text_of

    def refusal_of(
        self, unvalidated: Sequence[str], payload: bytes, arguments: Mapping[str, object]
    ) -> str | None:
        """Why a job must not run with the options that were derived from its payload without validators."""
        validated = self.texts_of(arguments)
        found = find_changed_value(self._wire_name, self.declaration, unvalidated, payload, validated)
        if found is None:
            return None
        option, name = found
        return changed_by_validator(option, self._what, name)

    def _checked(self, given: TypeOptions) -> dict[str, Any]:
        """The options as fields of the declaration, once a job with all of them has proved to be valid."""
        constants = {
            name: value for name, value in given.items() if name in options_with(OptionTrait.CONSTANT)
        }
        for name, value in encoded_options(constants).items():
            if value is not None:
                self.constants[name] = value
        declared: dict[str, Any] = dict(self.constants)
        example = dict(self.constants)
        for name in KEY_OPTIONS:
            if (text := given.get(name)) is not None:
                template = self._template(text, name)
                declared[name] = template.text
                example[name] = template.example
        debounce: dict[str, Any] = {}
        if given.get("debounce") is not None:
            debounce = encoded_debounce(given["debounce"])
            example["debounce"] = debounce | {
                "key": self._template(debounce["key"], "key of the debounce").example
            }
        tags = [self._tag(tag) for tag in encoded_tags(given.get("tags", ()))]
        tags = [(key, template) for key, template in tags if template.text]
        example["tags"] = [each.example if key is None else {key: each.example} for key, each in tags]
        NewJob(JobRequest(self._wire_name, NULL, DEFAULT_QUEUE, DEFAULT_RETRY, options=example))
        if tags:
            declared["tags"] = Tags(each.text if key is None else (key, each.text) for key, each in tags)
        if debounce:
            quiet, at_most = (
                from_seconds(debounce["quiet_seconds"]),
                from_seconds(debounce["at_most_seconds"]),
            )
            declared["debounce"] = DeclaredDebounce(debounce["key"], quiet, at_most)
        return declared

    def _template(self, text: object, option: str) -> Template:
        self._templates.append(Template(text, self._signature, f"{option} of {self._what}"))
        return self._templates[-1]

    def _tag(self, tag: Json) -> tuple[str | None, Template]:
        """The key of a tag, or None for a label, and the template of its text."""
        if not isinstance(tag, dict):
            return None, self._template(tag, "tag")
        if len(tag) != 1:
            raise InvalidCommand("tags", f"the tag {tag!r} must have one pair; put each into its own dict")
        [(key, value)] = tag.items()
        return key, self._template(value, f"tag {key!r}")
