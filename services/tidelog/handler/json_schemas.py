"""The JSON Schemas of the arguments and the result of a job type, from its type hints."""

from typing import Any

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue

from tidelog.handler.signature import HandlerSignature
from tidelog_events.bounds import MAX_SCHEMA_BYTES
from tidelog_events.jsontext import NULL, JsonBytes, from_python


class WithAliases(GenerateJsonSchema):
    """For job types with a sink, workers read and write aliases."""

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:  # noqa: ARG002
        """Allow any value."""
        return {"description": "This type has no JSON Schema."}


class AsWorkersConvert(WithAliases):
    """Workers read aliases, but write them only for a model with `serialize_by_alias`."""

    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        """The schema of one part."""
        outer = self.by_alias
        if schema["type"] in {"model", "dataclass", "typed-dict"}:
            self.by_alias = self.mode == "validation" or schema.get("config", {}).get(
                "serialize_by_alias", False
            )
        try:
            return super().generate_inner(schema)
        finally:
            self.by_alias = outer


class _ForTheLog(WithAliases):
    """Leaves out the defaults, which may come from the environment, and so be secret or differ by process."""

    ignored_warning_kinds = {"skipped-choice", "skipped-discriminator"}  # noqa: RUF012

    def default_schema(self, schema: Any) -> JsonSchemaValue:
        return self.generate_inner(schema["schema"])

    def field_title_should_be_set(self, schema: Any) -> bool:  # noqa: ARG002
        return False


class _ResultForTheLog(_ForTheLog, AsWorkersConvert):
    pass


def arguments_schema(signature: HandlerSignature) -> JsonBytes:
    """The schema of a payload. It is null if the hints have none, or it is too large."""
    try:
        schema = _ForTheLog().generate(signature.schema, "validation")
        del schema["title"]
        return _bounded(schema)
    except Exception:  # noqa: BLE001  the application's types make their own schemas, and jobs run without
        return NULL


def result_schema(signature: HandlerSignature, *, by_alias: bool) -> JsonBytes:
    """The schema of an output. It is null if the hints have none, or it is too large."""
    if signature.result_hint is Any:
        return NULL
    generator = _ForTheLog() if by_alias else _ResultForTheLog()
    try:
        wrapper = generator.generate(signature.result_schema, "serialization")
        definitions = {"$defs": wrapper["$defs"]} if "$defs" in wrapper else {}
        return _bounded(wrapper["properties"]["value"] | definitions)
    except Exception:  # noqa: BLE001  as above
        return NULL


def _bounded(schema: JsonSchemaValue) -> JsonBytes:
    text = from_python(schema)
    return text if len(text) <= MAX_SCHEMA_BYTES else NULL
