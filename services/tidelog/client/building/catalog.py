"""`Catalog`: what an application adds to its jobs, and what a wire name means (docs/contract/job-types.md).

A client, a handler and a declared schedule know their application. The outbox and `NewJob` do not, so the
catalogs of the process are kept here too.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol
from weakref import WeakSet, WeakValueDictionary

from tidelog.client.building.enqueue_hooks import EnqueueHook
from tidelog.client.building.job_request import JobRequest, StoreSettings, request_of, settings_of_process
from tidelog.client.invalid import InvalidCommand
from tidelog.encryption import Encryption


class Declaration(Protocol):
    """A `JobType`, which is in a higher layer."""

    wire_name: str

    def request_for(self, payload: bytes) -> JobRequest:
        """The job for a payload that was given with the wire name. Raises `InvalidArguments`."""


standalone_types: Final[WeakValueDictionary[str, Declaration]] = WeakValueDictionary()
"""The job types that this process has declared without an application."""
of_harnesses: Final[list[Sequence[Catalog]]] = []
"""The applications that the code of a test stands for, for each open harness. The last one counts."""
_of_process: Final[WeakSet[Catalog]] = WeakSet()
_lock: Final = threading.Lock()


@dataclass(eq=False)
class Catalog:
    """The job types, enqueue hooks, encryption and store of one application."""

    encryption: Encryption | None = None
    store_settings: StoreSettings = settings_of_process
    enqueue_hooks: list[EnqueueHook] = field(default_factory=list)
    job_types: dict[str, Declaration] = field(default_factory=dict)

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
    """What a wire name means if only one application here has job types. Whoever sends the job checks it."""
    catalogs = [catalog for catalog in _candidates() if catalog.job_types]
    return catalogs[0].job_types.get(wire_name) if len(catalogs) == 1 else None


def catalog_of_process(wire_name: str, encryption: Encryption | None) -> Catalog | None:
    """The application that a job is meant for, if the caller names none. None if that is ambiguous.

    An application that has the given encryption, or else the job type, comes before the others.
    """
    from tidelog.settings import current_project  # pydantic takes long to import

    _import_jobs_of_project()
    if (found := _only_choice(wire_name, encryption)) is not None:
        return found
    if not of_harnesses and (project := current_project()) is not None:
        own = project.catalog()
        assert isinstance(own, Catalog)  # noqa: S101  settings are in a lower layer
        return own
    gc.collect()  # an application that nothing uses any more, as one of an earlier test, does not count
    return _only_choice(wire_name, encryption)


def _only_choice(wire_name: str, encryption: Encryption | None) -> Catalog | None:
    catalogs = _candidates() or [Catalog()]
    if encryption is not None:
        catalogs = [each for each in catalogs if each.encryption is encryption] or catalogs
    first, *others = [each for each in catalogs if wire_name in each.job_types] or catalogs
    is_same = all(
        _effect(each, wire_name, encryption) == _effect(first, wire_name, encryption) for each in others
    )
    return first if is_same else None


def _effect(catalog: Catalog, wire_name: str, encryption: Encryption | None) -> Iterable[object]:
    return catalog.job_types.get(wire_name), catalog.enqueue_hooks, encryption or catalog.encryption


def _candidates() -> Sequence[Catalog]:
    if of_harnesses:
        return of_harnesses[-1]
    with _lock:
        return list(_of_process)


def _import_jobs_of_project() -> None:
    """A web process of Django imports only the modules that it uses, and another one may declare a name."""
    from tidelog.settings import current_project

    if (project := current_project()) is not None:
        project.import_jobs()
