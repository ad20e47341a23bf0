"""What the code of an application declares, as its workers announce it (docs/protocol/commands.md)."""

from typing import Annotated

import msgspec

from tidelog_events.fields import QueueField, object_of, shared
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy


class JobTypeDeclaration(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A job type: the `queue` of its jobs, and the `retry` policy of its handler."""

    queue: QueueField
    retry: Annotated[RetryPolicy, shared(object_of(RetryPolicy))] = DEFAULT_RETRY
