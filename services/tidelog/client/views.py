"""Views of a client, which share its connections, and read and send for one attempt."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar, cast

from tidelog.client.building.newjob import NewJob
from tidelog.client.building.starter import Starter
from tidelog.client.read_scope import ReadScope
from tidelog.client.sending.tracing import send_span
from tidelog.values.guards import Refuse

if TYPE_CHECKING:
    from tidelog.client.methods.base import ClientBase

ClientT = TypeVar("ClientT", bound="ClientBase")


def guarded_client(
    client: ClientT,
    refuse: Refuse,
    on_wait: Callable[[], None] | None = None,
    scope: ReadScope | None = None,
    starter: Starter | None = None,
) -> ClientT:
    """A view of a client that reads and sends for an attempt, even in a thread without its context."""
    cls: type = type(client)
    view = object.__new__(cast("type[ClientT]", _with_own_ports(cls)))
    view.__dict__ = client.__dict__  # only the slots are its own, so a test's patch of one applies to both
    view._refuse, view._on_wait = refuse, on_wait
    view.reads = client.reads if scope is None else client.reads.within(scope)
    dispatcher = view._dispatcher = copy(client._dispatcher)  # noqa: SLF001
    dispatcher.starter = starter
    return view


@cache
def _with_own_ports(cls: type) -> type:
    """A subclass that keeps `reads` and the dispatcher in slots, and so does not share them."""
    return type(cls.__name__, (cls,), {"__slots__": ("reads", "_dispatcher"), "__module__": cls.__module__})


def enqueueing_within(view: ClientT, around: Callable[[], Any]) -> ClientT:
    """Make a view of a client run its enqueue hooks and its enqueues within a `@contextmanager`."""

    @contextmanager
    def span(jobs: Sequence[NewJob]) -> Iterator[None]:
        with around(), send_span(jobs):
            yield

    view._dispatcher.span = span  # noqa: SLF001
    hooks = [around()(hook) for hook in view.enqueue_hooks]
    view.__dict__ = vars(view) | {"enqueue_hooks": hooks}
    return view
