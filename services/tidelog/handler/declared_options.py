"""The options that a job type gives to each of its jobs (docs/how-to/job-types.md)."""

from collections.abc import Callable, Sequence
from typing import Final, TypedDict

from tidelog.client.building.debounce import Debounce, encoded_debounce
from tidelog.client.building.job_options import PriorityName, TagLike, encoded_tags, priority_number
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob
from tidelog.client.invalid import InvalidCommand
from tidelog.handler.signature import DefinitionError, HandlerSignature, InvalidArguments, PayloadUndecodable
from tidelog.handler.templates import Template
from tidelog_events.identity import DEFAULT_QUEUE
from tidelog_events.jsontext import NULL, Json
from tidelog_events.retry import DEFAULT_RETRY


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


_KEYS: Final = ("key", "unique_key", "concurrency_key", "order_key", "data_key")


class DeclaredOptions:
    """Derives `JobRequest.options` from a payload, so a job gets the same ones with and without its types.

    Attributes:
        constants: the options without templates.

    Raises:
        DefinitionError: an option is wrong, or no job could have all of them.
    """

    def __init__(self, wire_name: str, signature: HandlerSignature, given: TypeOptions) -> None:
        self._what = f"job {wire_name!r}"
        self._signature = signature
        self._defaults = {each.name: each.default for each in signature.parameters}
        self._templates: list[Template] = []
        self._keys = {
            name: self._template(text, name) for name in _KEYS if (text := given.get(name)) is not None
        }
        self.constants: dict[str, Json] = {}
        self._debounce: tuple[Template, dict[str, Json]] | None = None
        try:
            if "priority" in given:
                self.constants["priority"] = priority_number(given["priority"])
            if continues := given.get("continue_on_failure"):
                self.constants["continue_on_failure"] = continues
            if (debounce := given.get("debounce")) is not None:
                fields = encoded_debounce(debounce)
                self._debounce = self._template(fields["key"], "key of the debounce"), fields
            self._tags = [self._tag(tag) for tag in encoded_tags(given.get("tags", ()))]
            example = self._options(lambda template: template.example)
            NewJob(JobRequest(wire_name, NULL, DEFAULT_QUEUE, DEFAULT_RETRY, options=example))
        except (InvalidCommand, TypeError) as error:
            reason = error.message if isinstance(error, InvalidCommand) else error
            raise DefinitionError(f"The options of {self._what} are wrong: {reason}.") from None
        self._needs_arguments = any(template.has_arguments for template in self._templates)

    @property
    def has_templates(self) -> bool:
        """Whether it has keys, tags or a debounce."""
        return bool(self._templates)

    def of(self, payload: bytes) -> dict[str, Json]:
        """The options of the job with this payload. Raises `InvalidArguments`."""
        if not self._templates:
            return self.constants
        arguments = self._defaults
        if self._needs_arguments:
            try:
                arguments = arguments | self._signature.decode_arguments(payload)
            except PayloadUndecodable as error:
                raise InvalidArguments(f"The arguments of {self._what} are wrong: {error}") from None
        return self._options(lambda template: template.render(arguments))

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

    def _options(self, render: Callable[[Template], str | None]) -> dict[str, Json]:
        options = dict(self.constants)
        for name, template in self._keys.items():
            if (text := render(template)) is not None:
                options[name] = text
        if self._debounce is not None and (text := render(self._debounce[0])) is not None:
            options["debounce"] = self._debounce[1] | {"key": text}
        if self._tags:
            texts = [(key, render(template)) for key, template in self._tags]
            options["tags"] = [text if key is None else {key: text} for key, text in texts if text]
        return options
