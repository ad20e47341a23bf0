"""What keeps the roles of `tidelog.running` from their work."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tidelog.client.read_scope import waiting_readers
from tidelog.metrics.probes import Probe


@dataclass(frozen=True, slots=True)
class ProcessHealth:
    """The result of `health`.

    Attributes:
        runs_jobs: whether the worker of this process and the engine that `running` gives it can work.
        problems: why each role cannot work, as text for people. The keys are `worker`, `engine`,
            `projector` and `observer ID`, and `reads` while handlers wait for the tables.
    """

    runs_jobs: bool
    problems: dict[str, str]


@dataclass(eq=False, slots=True)
class RoleWatch:
    """The state of some roles. Any thread may read it.

    Attributes:
        probes: for the roles that wait during an outage, instead of failing.
        failures: the error of each role that waits for its restart.
        others: return the problems of roles that may run in another process.
    """

    probes: list[Probe] = field(default_factory=list)
    failures: dict[str, str] = field(default_factory=dict)
    others: list[Callable[[], Mapping[str, str]]] = field(default_factory=list)

    def problems(self) -> dict[str, str]:
        """Why each role cannot work."""
        found = {name: text for read in tuple(self.others) for name, text in read().items()}
        return found | {each.name: text for each in self.probes if (text := each.problem)} | self.failures

    def health(self) -> ProcessHealth:
        """The problems, and whether they stop jobs."""
        problems = self.problems()
        if waiting := waiting_readers():
            problems["reads"] = waiting
        return ProcessHealth(problems.keys().isdisjoint({"worker", "engine"}), problems)
