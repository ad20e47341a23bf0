"""What workers have announced, and the job types that are in force. Every partition has all of both."""

from collections.abc import Mapping
from operator import attrgetter
from typing import Final

from tidelog.core.state.entities import Table
from tidelog_events.declarations import JobTypeDeclaration, WorkerDeclaration
from tidelog_events.retry import DEFAULT_RETRY
from tidelog_events.wire import Message, encode

_NO_TYPES: Final[Mapping[str, JobTypeDeclaration]] = {}


class DeclarationPart(Message, tag_field="version", tag=1):
    """One of the `parts` of the declaration with a digest. The fields are those of `announce`."""

    digest: str
    application: str
    part: int
    parts: int
    declaration: WorkerDeclaration

    @property
    def key(self) -> str:
        return _part_key(self.digest, self.part)


def _part_key(digest: str, part: int) -> str:
    return f"{digest}:{part}"


class Code:
    """A whole declaration, in the forms that the rules need. Workers with the same digest share it."""

    def __init__(self, application: str, parts: list[WorkerDeclaration]) -> None:
        self.application = application
        self.job_types = {name: each for part in parts for name, each in part.job_types.items()}
        self.limits = {queue: limits for part in parts for queue, limits in part.limits.items()}
        self.schedules = dict.fromkeys(each for part in parts for each in part.schedules)
        self.handlers = frozenset(self.job_types).union(*(part.other_handlers for part in parts))
        self.policies = {
            name: each.retry for name, each in self.job_types.items() if each.retry != DEFAULT_RETRY
        }
        self.queued_types = {f"{each.queue}/{name}" for name, each in self.job_types.items()}


class Declarations(Table[str, DeclarationPart]):
    """The parts of all declarations.

    Attributes:
        code: the declarations that have all their parts, by digest.
    """

    __slots__ = ("code",)

    def __init__(self) -> None:
        super().__init__(DeclarationPart, "~&", attrgetter("key"))
        self.code: dict[str, Code] = {}

    def add(self, part: DeclarationPart) -> None:
        """Store a part of a declaration that is not whole yet."""
        self[part.key] = part
        self.changed[part.key] = None
        self._assemble(part)

    def remove(self, part: DeclarationPart) -> None:
        """Delete a part, so that its declaration must be sent again."""
        del self[part.key]
        self.changed[part.key] = None
        self.code.pop(part.digest, None)

    def reindex(self) -> None:
        """Assemble the declarations after a takeover."""
        for part in self.values():
            if not part.part:
                self._assemble(part)

    def _assemble(self, one: DeclarationPart) -> None:
        parts = [self.get(_part_key(one.digest, number)) for number in range(one.parts)]
        if None not in parts:
            self.code[one.digest] = Code(one.application, [each.declaration for each in parts if each])


class JobTypeEntry(Message, tag_field="version", tag=1):
    """The declaration of a job type that is in force for an application."""

    application: str
    wire_name: str
    declaration: JobTypeDeclaration

    @property
    def key(self) -> str:
        return encode((self.application, self.wire_name)).decode()


class JobTypes(Table[str, JobTypeEntry]):
    """The job types of all applications, whichever partition has their queues."""

    __slots__ = ("_by_name",)

    def __init__(self) -> None:
        super().__init__(JobTypeEntry, "~$", attrgetter("key"))
        self._by_name: dict[str, dict[str, JobTypeDeclaration]] = {}

    def named(self, wire_name: str) -> Mapping[str, JobTypeDeclaration]:
        """The declaration in force of each application that declares a wire name, in no particular order."""
        return self._by_name.get(wire_name, _NO_TYPES)

    def put(self, entry: JobTypeEntry) -> None:
        """Put a declaration into force."""
        self[entry.key] = entry
        self.changed[entry.key] = None
        self._index(entry)

    def remove(self, entry: JobTypeEntry) -> None:
        """End a job type of an application."""
        del self[entry.key]
        self.changed[entry.key] = None
        del self._by_name[entry.wire_name][entry.application]
        if not self._by_name[entry.wire_name]:
            del self._by_name[entry.wire_name]

    def reindex(self) -> None:
        """Build the index after a takeover."""
        for entry in self.values():
            self._index(entry)

    def _index(self, entry: JobTypeEntry) -> None:
        self._by_name.setdefault(entry.wire_name, {})[entry.application] = entry.declaration
