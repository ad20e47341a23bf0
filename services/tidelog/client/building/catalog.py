"""`Catalog`: what an application adds to its jobs, and what a wire name means (docs/how-to/job-types.md).

A client, a handler and a declared schedule know their application. The outbox and `NewJob` do not, so the
catalogs of the process are kept here too.
"""

import gc
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, cast
from weakref import WeakSet, WeakValueDictionary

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
of_harnesses: Final[list[Sequence[Catalog]]] = []
"""For each open harness, the catalogs of its application and then of its producers. The last one counts."""
_of_process: Final[WeakSet[Catalog]] = WeakSet()
_lock: Final = threading.Lock()


@dataclass(eq=False)
class Catalog:
    """The job types, enqueue hooks, encryption and store of one application.

    One that `is_spare` was not made by the user. It counts in its process once it has job types or hooks.
    """

    encryption: Encryption | None = None
    store_settings: StoreSettings = settings_of_process
    enqueue_hooks: list[EnqueueHook] = field(default_factory=list)
    job_types: dict[str, Declaration] = field(default_factory=dict)
    is_spare: bool = False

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


def add_to_process(catalog: Catalog) -> None:
    """Count an application among those of this process, for as long as it exists."""
    with _lock:
        _of_process.add(catalog)


def likely_declaration(wire_name: str) -> Declaration | None:
    """What a wire name means in the open harness, or in the only application here that has job types.

    Whoever sends the job checks that it is the right one.
    """
    if of_harnesses:
        catalogs = of_harnesses[-1]
    else:
        _import_jobs_of_project()
        catalogs = [catalog for catalog in _living() if catalog.job_types]
        if len(catalogs) > 1:
            return None
    return next((each.job_types[wire_name] for each in catalogs if wire_name in each.job_types), None)


def catalog_of_process(wire_name: str, encryption: Encryption | None) -> Catalog | None:
    """The application that a job is meant for, if the caller names none. None if that is ambiguous.

    Args:
        wire_name: the job's type.
        encryption: what the caller has passed. An application that has it comes before the others.
    """
    from tidelog.settings import current_project  # pydantic takes long to import

    if of_harnesses:
        application, *producers = of_harnesses[-1]
        return _only_choice(producers or [application], wire_name, encryption)
    if (project := current_project()) is not None:
        project.import_jobs()
        if own := cast("list[Catalog]", project.catalogs()):  # settings are in a lower layer
            if not any(wire_name in each.job_types for each in own):
                own += [each for each in _living() if wire_name in each.job_types]
            return _only_choice(own, wire_name, encryption)
    if (found := _only_choice(_living(), wire_name, encryption)) is not None:
        return found
    gc.collect()  # an application that nothing uses any more, as one of an earlier test, does not count
    return _only_choice(_living(), wire_name, encryption)


def _only_choice(
    catalogs: Sequence[Catalog], wire_name: str, encryption: Encryption | None
) -> Catalog | None:
    """One of the catalogs, unless they differ in their hooks, their encryption or what the name means."""
    if encryption is not None:
        catalogs = [each for each in catalogs if each.encryption is encryption] or catalogs
    knowing = [each for each in catalogs if wire_name in each.job_types]
    chosen = next(iter(knowing or catalogs), None) or Catalog()
    for other in catalogs:
        if other.enqueue_hooks != chosen.enqueue_hooks:
            return None
        if encryption is None and other.encryption is not chosen.encryption:
            return None
    if len({id(each.job_types[wire_name]) for each in knowing}) > 1:
        return None
    return chosen


def _living() -> list[Catalog]:
    with _lock:
        return [each for each in _of_process if not each.is_spare or each.job_types or each.enqueue_hooks]


def _import_jobs_of_project() -> None:
    """A web process of Django imports only the modules that it uses, and another one may declare a name."""
    from tidelog.settings import current_project

    if (project := current_project()) is not None:
        project.import_jobs()
