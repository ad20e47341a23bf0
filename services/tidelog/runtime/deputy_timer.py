"""Decides from when and until when a host needs a deputy. `leader.py` explains leaders and deputies."""

from math import inf

from tidelog_events.backoff import ExponentialDelay


class DeputyTimer:
    """Turns a process's checks of the leader into the times at which a deputy is needed. It reads no clock.

    A deputy is needed once every check has found the leader at fault for longer than the *patience*. It is
    then needed until a *stay* has passed since the last such check:

        the leader     works | is at fault                    | works
        a deputy             |<- patience ->| is needed       |<- stay ->|

    The stay doubles each time that the need returns, and never shrinks. That is because a deputy's own engine
    answers the workers, and so hides a leader that gives no answers. Only the end of the stay shows whether
    such a leader has recovered, and jobs wait again if it has not.

    Args:
        patience: the seconds for which a leader may be at fault before a deputy is needed.
        stays: the seconds of the first stay, and of the longest.
    """

    def __init__(self, patience: float, stays: tuple[float, float]) -> None:
        self._patience = patience
        self._stays = ExponentialDelay(*stays)
        self._stay = 0.0
        self._leader_pid: int | None = None
        self._checked_at = -inf
        self._patience_began_at = -inf
        self._needed_until = -inf

    def note_check(self, now: float, leader_pid: int, *, is_at_fault: bool) -> None:
        """Take the result of a check. Call this many times within the patience, except while leading."""
        is_new_leader = leader_pid != self._leader_pid
        # After a gap, this process has led or was frozen, so it does not know how the leader did meanwhile.
        follows_gap = now - self._checked_at > self._patience / 2
        self._leader_pid = leader_pid
        self._checked_at = now
        if is_new_leader or follows_gap or not is_at_fault:
            self._patience_began_at = now
        if now - self._patience_began_at > self._patience:
            self._extend_need(now)

    def is_deputy_needed(self, now: float) -> bool:
        """Whether a deputy should run now. Any thread may ask."""
        return now < self._needed_until

    def _extend_need(self, now: float) -> None:
        if now > self._needed_until:  # the last stay is over, so this is a new need
            self._stay = self._stays.take()
        self._needed_until = now + self._stay
