"""The settings of a worker, and the limits at which it retires so that a new process replaces it."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, cast

from tidelog.roles.worker.dispatch import BadDispatch, DispatchPolicy, Strict, Weighted
from tidelog_events.errors import TidelogError
from tidelog_events.instants import MAX_SECONDS
from tidelog_events.spellings import in_seconds

MAX_CONCURRENCY = 10_000
MIN_LEASE_SECONDS = 0.5
"""A shorter lease could expire between two heartbeats on a busy host."""


class BadWorkerSettings(TidelogError):
    """A worker's setting is out of bounds."""


class Duration:
    """A field of a dataclass that takes seconds or a timedelta, and holds seconds."""

    def __init__(self, default: float, *, minimum: float = 0.0) -> None:
        self._default = default
        self._minimum = minimum

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> float:
        return self._default if instance is None else float(vars(instance)[self._name])

    def __set__(self, instance: object, duration: float | timedelta) -> None:
        seconds = vars(instance)[self._name] = in_seconds(duration)
        if not self._minimum <= seconds <= MAX_SECONDS:  # false for NaN too
            raise BadWorkerSettings(
                f"{self._name} is {seconds} s; it must be {self._minimum:g} to {MAX_SECONDS} s."
            )


@dataclass(frozen=True)
class WorkerSettings:
    """The settings of a worker. Each `Duration` is a number of seconds, or a timedelta.

    Attributes:
        queues: the queues to serve, most urgent first. By default those of the declared jobs, with equal
            shares.
        weights: the queues to serve, with the share of jobs that each one gets. Not together with `queues`.
        concurrency: how many jobs run at once.
        lease_seconds: how long a job stays with a worker that stops responding. Running workers renew their
            leases after a third of this time.
        wait_seconds: how long a claim waits at the engine for the next job of a busy queue. At most 2 s
            and a quarter of the lease are used. Quiet queues are watched instead.
        grace_seconds: how long running jobs may continue after a stop.
        cancel_by_exception: whether the async handler of a cancelled job gets an `asyncio.CancelledError`.
            Otherwise only `ctx.cancelled` is set.
        max_hanging: the worker ends, to be restarted, when this many handlers still run after their timeout.
            At least `concurrency` is used, since a short outage may make all jobs time out. Threads that
            hang in asyncio's pool count too.
        quarantine_after: for how many seconds a job that no handler accepts is returned to its queue, before
            it is quarantined. During a deploy, another worker may be able to run it.
    """

    queues: tuple[str, ...] = ()
    weights: Mapping[str, int] | None = None
    concurrency: int = 10
    lease_seconds: Duration = Duration(60.0, minimum=MIN_LEASE_SECONDS)
    wait_seconds: Duration = Duration(15.0)
    grace_seconds: Duration = Duration(30.0)
    cancel_by_exception: bool = True
    max_hanging: int = 16
    quarantine_after: Duration = Duration(600.0)

    def __post_init__(self) -> None:
        if isinstance(queues := cast("object", self.queues), str) and queues:
            object.__setattr__(self, "queues", tuple(map(str.strip, queues.split(","))))
        if self.weights is not None and not hasattr(self.weights, "items"):
            raise BadWorkerSettings(f'weights is {self.weights!r}; write a mapping such as {{"mail": 3}}.')
        if self.queues and self.weights is not None:
            raise BadWorkerSettings("Give a worker either queues or weights, not both.")
        if isinstance(cast("object", self.concurrency), str) or not 1 <= self.concurrency <= MAX_CONCURRENCY:
            raise BadWorkerSettings(
                f"concurrency is {self.concurrency!r}; it must be 1 to {MAX_CONCURRENCY}."
            )

    def policy(self, declared: tuple[str, ...]) -> DispatchPolicy:
        """How free slots are shared over the queues. `declared` are the queues of the application's jobs.

        Raises:
            BadDispatch: there is no queue to serve, or a queue or weight is invalid.
        """
        if self.weights is not None:
            return Weighted(self.weights)
        if self.queues:
            return Strict(self.queues)
        if not declared:
            raise BadDispatch(
                "The application declares no jobs, so there is no queue to serve. Import the modules that "
                "declare its jobs in the application's module, or name the queues."
            )
        return Weighted(dict.fromkeys(declared, 1))


class WorkerRetired(TidelogError):
    """The worker has reached a limit and finished its jobs. Start a new process."""


@dataclass(frozen=True, slots=True)
class WorkerLimits:
    """When a worker retires. None is no limit.

    Attributes:
        jobs: how many attempts it starts.
        memory: bytes of resident memory. It is checked when an attempt ends, so even a process that is over
            the limit from its start gets work done.
        hard_timeout: whether it ends at the first handler that hangs. It leaves the attempts whose handlers
            still run for its supervisor to report.
        until_empty: whether it stops once it runs nothing and its queues have no due job.
    """

    jobs: int | None = None
    memory: int | None = None
    hard_timeout: bool = False
    until_empty: bool = False


NO_LIMITS: Final = WorkerLimits()
