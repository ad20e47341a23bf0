"""The retry policies of handlers, as claims have declared them (contract section 3, Retry).

An application may have hundreds, so a worker sends them once, and then only their id. Nothing here is stored:
an engine that does not know an id asks for the policies, and grants that claim no jobs.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from msgspec.structs import replace

from tidelog_events.commands import Claim
from tidelog_events.retry import RetryPolicy

_MAX_IDS: Final = 100
"""The workers of one application have the same id."""


class KnownPolicies:
    """The policies of the ids that were used most recently."""

    __slots__ = ("_by_id",)

    def __init__(self) -> None:
        self._by_id: OrderedDict[str, dict[str, RetryPolicy]] = OrderedDict()

    def complete(self, claim: Claim) -> Claim:
        """Remember the policies of a claim, or add them to one that has only a known id."""
        if claim.policies_id is None:
            return claim
        known = self._by_id.pop(claim.policies_id, None)
        policies = known if claim.policies is None else claim.policies
        if policies is None:
            return claim
        self._by_id[claim.policies_id] = policies
        if len(self._by_id) > _MAX_IDS:
            self._by_id.popitem(last=False)
        return replace(claim, policies=policies)
