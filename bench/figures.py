"""Figures, their targets, and readings of them."""

from dataclasses import dataclass
from statistics import median

from tidelog_events.errors import TidelogError


class MeasureFailed(TidelogError):
    """A measure has no result, because a role or a job failed."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A number that a measure returns.

    Attributes:
        unit: `jobs/s`, `commands/s`, `CPU µs/job`, `CPU µs`, `ms` or `times`.
        target: on two cores with an embedded Postgres. The most that is acceptable for the last three,
            else the least.
        kafka_target: the same on Kafka.
    """

    label: str
    unit: str
    target: float | None = None
    kafka_target: float | None = None

    @property
    def is_cost(self) -> bool:
        """Whether less is better."""
        return self.unit in {"ms", "times", "CPU µs"}

    def target_on(self, log: str | None) -> float | None:
        """The target on the log with this address."""
        return self.kafka_target if log is not None and log.startswith("kafka:") else self.target

    def target_text(self, log: str | None) -> str | None:
        """The target for people, such as `≥ 2,000`."""
        target = self.target_on(log)
        return None if target is None else f"{'≤' if self.is_cost else '≥'} {target:,g}"


@dataclass(frozen=True, slots=True)
class Reading:
    """The values of a figure.

    Attributes:
        measure: the name of the measure.
        log: the address of the log. None if the measure needs no log.
        values: one for each repetition.
    """

    measure: str
    figure: Figure
    log: str | None
    values: tuple[float, ...]

    @property
    def value(self) -> float:
        """The median of the repetitions."""
        return median(self.values)

    @property
    def is_on_target(self) -> bool | None:
        """Whether the value meets the target. None if there is no target."""
        target = self.figure.target_on(self.log)
        if target is None:
            return None
        return self.value <= target if self.figure.is_cost else self.value >= target
