"""What the log learns about a job type from the workers that have its handler."""

from tidelog.handler.definitions import AnyJobDefinition
from tidelog_events.declarations import JobTypeDeclaration


def declaration_of(definition: AnyJobDefinition) -> JobTypeDeclaration:
    """The declaration of a handler's job type. Equal code must give an equal one in every process."""
    return JobTypeDeclaration(queue=definition.queue, retry=definition.retry)
