"""Which jobs of a queue a claim may get. `crew.py` decides that.

Most queues give every job to every worker, so the claim order is not split by job type in advance. A due job
that a claim must pass over is *set aside* with the others of its kind, and no claim passes over it again.
"""

from enum import IntEnum
from typing import NamedTuple, TypeAlias

from tidelog.core.state.cold import AnyJob
from tidelog_events.instants import Instant


class Stage(IntEnum):
    """How far a waiting job has come before."""

    NEW = 0
    LEASED = 1
    """It was released, or has waited. That includes the pause after a failed step."""
    FAILED = 2


Kind: TypeAlias = tuple[str, Stage]
"""The type of a job, and its stage."""
_NEW, _LEASED, _FAILED = Stage


def kind_of(job: AnyJob) -> Kind:
    """The kind of a waiting job."""
    if not job.attempt:
        return job.wire_name, _NEW
    return job.wire_name, _FAILED if job.attempt > job.returned + job.expired else _LEASED


class Choice(NamedTuple):
    """The jobs that a worker may get.

    Attributes:
        own: the job types of its handlers. None if it may get any type.
        taken: the types that it must leave to others, unless they are its own. None for all types.
        rested: the kinds from which it rests.
        until: when that may change without a command.
    """

    own: frozenset[str] | None = None
    taken: frozenset[str] | None = None
    rested: frozenset[Kind] = frozenset()
    until: Instant | None = None

    def allows(self, kind: Kind) -> bool:
        """Whether the worker may get jobs of a kind."""
        if kind in self.rested:
            return False
        if self.own is None or kind[0] in self.own:
            return True
        return self.taken is not None and kind[0] not in self.taken

    def without(self, job_type: str, least: Stage, until: Instant) -> Choice:
        """The same with a rest from the jobs of a type that have reached this stage."""
        kinds = {(job_type, stage) for stage in Stage if stage >= least}
        return self._replace(rested=self.rested | kinds, until=min(until, self.until or until))
