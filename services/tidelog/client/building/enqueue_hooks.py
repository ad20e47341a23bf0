"""The functions of `App.on_enqueue`, which add tags to new jobs.

They run once for each call, in the caller's thread, because applications keep the request or the tenant in
thread-local variables too. A call without `await` therefore runs them before it changes to its event loop.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final, TypeAlias, TypeVar
from uuid import UUID

from tidelog.client.building.checking import check_tags
from tidelog.client.invalid import InvalidCommand
from tidelog_events.wire import Tag, merged_tags

EnqueueHook: TypeAlias = Callable[[], Mapping[str, str | int | UUID | None] | None]
"""Returns the keys and values of tags."""
HookT = TypeVar("HookT", bound=EnqueueHook)
MethodT = TypeVar("MethodT", bound=Callable[..., Any])

_collected: Final[ContextVar[Sequence[Tag] | None]] = ContextVar("tidelog_hook_tags", default=None)


def tags_from(hooks: Sequence[EnqueueHook]) -> Sequence[Tag]:
    """Run the hooks. Raises what they raise, and `InvalidCommand` if one returns anything but tags."""
    if not hooks:
        return ()
    if (collected := _collected.get()) is not None:
        return collected
    tags: Sequence[Tag] = ()
    for hook in hooks:
        returned = hook()
        try:
            tags = merged_tags(tags, _as_tags(returned))
        except InvalidCommand as error:
            name = getattr(hook, "__name__", hook)
            raise InvalidCommand("tags", f"in the enqueue hook {name!r}, {error.message}") from None
    return tags


def _as_tags(returned: object) -> Sequence[Tag]:
    if not isinstance(returned, Mapping | None):
        raise InvalidCommand("tags", f'the result is a {type(returned).__name__}; return {{"key": "value"}}')
    pairs = [(key, value) for key, value in (returned or {}).items() if value not in (None, "")]
    return check_tags([{key: str(value) if isinstance(value, int | UUID) else value} for key, value in pairs])


@contextmanager
def instead_of_hooks(tags: Sequence[Tag]) -> Iterator[None]:
    """The hooks have already run for the enqueues in this block, and have returned these tags."""
    token = _collected.set(tags)
    try:
        yield
    finally:
        _collected.reset(token)


def runs_hooks(method: MethodT) -> MethodT:
    """Mark an async method that runs the `enqueue_hooks` of its object."""
    vars(method)["runs_hooks"] = True
    return method


def hooks_in_this_thread(method: Any) -> AbstractContextManager[None]:
    """Run the hooks of a bound method now, if it has any. The block may then call it in another thread."""
    if getattr(method, "runs_hooks", None) is True and (hooks := method.__self__.enqueue_hooks):
        return instead_of_hooks(tags_from(hooks))
    return nullcontext()
