"""Exponential backoff, for all packages. `tidelog.util.clock.Backoff` adds the waiting."""


class ExponentialDelay:
    """A delay that grows by `factor` each time it is taken, from `first` up to `longest` seconds.

    Attributes:
        seconds: the next delay.
    """

    def __init__(self, first: float, longest: float, factor: float = 2.0) -> None:
        self._first = first
        self._longest = longest
        self._factor = factor
        self.seconds = first

    @property
    def is_reset(self) -> bool:
        """Whether no delay was taken since the last success."""
        return self.seconds == self._first

    def take(self) -> float:
        """The seconds of the next delay, for a caller that waits in its own way."""
        seconds, self.seconds = self.seconds, min(self.seconds * self._factor, self._longest)
        return seconds

    def reset(self) -> None:
        """Start again with the first delay, after a success."""
        self.seconds = self._first
