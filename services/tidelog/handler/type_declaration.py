"""What the log learns about a job type from the workers that have its handler."""

from msgspec.structs import replace

from tidelog.handler.declared_options import TypeOptions
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.json_schemas import arguments_schema, result_schema
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.jsontext import Json
from tidelog_events.wire import to_wire


def declaration_of(definition: AnyJobDefinition) -> JobTypeDeclaration:
    """The declaration of a handler's job type. Equal code must give an equal one in every process."""
    signature = definition.signature
    return replace(
        definition.job_type.options.declaration,
        queue=definition.queue,
        retry=definition.retry,
        arguments_schema=arguments_schema(signature),
        result_schema=result_schema(signature, by_alias=definition.sink is not None),
        encrypted=definition.is_encrypted,
    )


def options_in(declaration: JobTypeDeclaration) -> dict[str, Json]:
    """The options of `@job_type` that a declaration has, in the form of commands, with their templates."""
    return {
        name: value for name, value in to_wire(declaration).items() if name in TypeOptions.__optional_keys__
    }
