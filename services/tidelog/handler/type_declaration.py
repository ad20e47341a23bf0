"""What the log learns about a job type from the workers that have its handler."""

from msgspec.structs import replace

from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.hints import has_secret
from tidelog.handler.json_schemas import arguments_schema, result_schema
from tidelog_events.declarations import JobTypeDeclaration


def declaration_of(definition: AnyJobDefinition) -> JobTypeDeclaration:
    """The declaration of a handler's job type. Equal code must give an equal one in every process."""
    signature = definition.signature
    return replace(
        definition.job_type.options.declaration,
        queue=definition.queue,
        retry=definition.retry,
        arguments_schema=arguments_schema(signature),
        result_schema=result_schema(signature, by_alias=definition.sink is not None),
        encrypted=definition.is_encrypted or has_secret(signature.schema),
    )
