"""`Catalog`: what an application adds to its jobs, and what a wire name means (docs/how-to/job-types.md)."""

from dataclasses import dataclass, field
from typing import Final, Protocol
from weakref import WeakValueDictionary

from tidelog.client.building.enqueue_hooks import EnqueueHook
from tidelog.client.building.job_request import JobRequest, StoreSettings, request_of, settings_of_process
from tidelog.client.invalid import InvalidCommand
from tidelog.encryption import Encryption
from tidelog_events.identity import QueueName


class Declaration(Protocol):
    """A `JobType`, which is in a higher layer."""

    wire_name: str
    queue: QueueName

    def request_for(self, payload: bytes) -> JobRequest:
        """The job for a payload that was given with the wire name. Raises `InvalidArguments`."""


standalone_types: Final[WeakValueDictionary[str, Declaration]] = WeakValueDictionary()
"""The job types that this process has declared without an application."""
_known_types: Final[WeakValueDictionary[str, Declaration]] = WeakValueDictionary()
"""The job types that the applications of this process know."""


@dataclass(eq=False)
class Catalog:
    """The job types, enqueue hooks, encryption and store of one application.

    `handled` has the wire names of its handlers. Other applications may run the rest, with keys of their own.
    """

    encryption: Encryption | None = None
    store_settings: StoreSettings = settings_of_process
    enqueue_hooks: list[EnqueueHook] = field(default_factory=list)
    job_types: dict[str, Declaration] = field(default_factory=dict)
    handled: set[str] = field(default_factory=set)

    def add(self, declaration: Declaration) -> bool:
        """Let a wire name mean a declaration. Returns False if it already means another one."""
        _known_types[declaration.wire_name] = declaration
        return self.job_types.setdefault(declaration.wire_name, declaration) is declaration

    def is_foreign(self, wire_name: str) -> bool:
        """Whether this application lacks a job type that another one in the process knows."""
        return wire_name not in self.job_types and wire_name in _known_types

    def find(self, wire_name: str) -> Declaration | None:
        """The declaration that a wire name means. None if the process has only the name.

        Raises:
            InvalidCommand: the process has imported a declaration, but the application lacks it.
        """
        if wire_name not in self.job_types:
            _import_jobs_of_project()
        declaration = self.job_types.get(wire_name)
        if declaration is None and wire_name in standalone_types:
            raise InvalidCommand(
                "wire_name",
                f"the job type {wire_name!r} is declared, but the application does not know it, so its job "
                "would lose its queue and its keys. Pass it or its module in App(job_types=[...]), or "
                "enqueue the result of its .job(...)",
            )
        return declaration

    def request(self, job: object, payload: object) -> JobRequest:
        """As `request_of`, and a wire name means its declaration. Also raises as `find` and `request_for`."""
        request = request_of(job, payload)
        declaration = self.find(job) if isinstance(job, str) else None
        return request if declaration is None else declaration.request_for(request.payload)


def _import_jobs_of_project() -> None:
    """A web process of Django imports only the modules that it uses, and another one may declare a name."""
    from tidelog.settings import current_project

    if (project := current_project()) is not None:
        project.import_jobs()
