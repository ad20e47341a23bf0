"""The kinds of faults, and which of them are in force."""

from enum import StrEnum


class Fault(StrEnum):
    """What may go wrong. `faults.py` starts each, and `network.py`, `disk.py` and handlers suffer them."""

    CRASH = "crash"
    CRASH_AFTER_STEP = "crash after a step"
    """A worker is killed a few awaits after a try of a strict step: before, during or after its record."""
    ZOMBIE = "zombie"
    """A process is frozen at some await, and wakes when others may have its partitions and jobs."""
    RESTART = "graceful restart"
    UNKNOWN_OUTCOME = "unknown outcome"
    """A transaction is not confirmed. It is committed, is committed much later, or never."""
    UNCONFIRMED_APPENDS = "unconfirmed appends"
    """The log has what a producer has sent, but its confirmation is lost."""
    REFUSED_APPENDS = "refused appends"
    """Producers cannot write. All other requests succeed."""
    LOST_COMMANDS = "lost commands"
    REPEATED_COMMANDS = "repeated commands"
    DELAYED_COMMANDS = "delayed commands"
    MISROUTED_COMMANDS = "misrouted commands"
    LOST_REPLIES = "lost replies"
    REPEATED_REPLIES = "repeated replies"
    DELAYED_REPLIES = "delayed replies"
    DELAYED_MESSAGES = "delayed messages"
    """A transaction stays open in each partition of `links`, and holds back the messages behind it."""
    LOG_AWAY = "log away"
    """Requests are refused."""
    LOG_SILENT = "log silent"
    """Requests arrive when the silence ends, perhaps long after their timeout."""
    LOG_SLOW = "log slow"
    """Requests take up to a second, and so do the markers of a transaction."""
    COMPACTION = "compaction"
    """The log is cleaned after each transaction, also while somebody reads it."""
    STORE_LOST = "store lost"
    STORE_OLD = "store old"
    STORE_DAMAGED = "store damaged"
    DISK_FULL = "disk full"
    REBALANCES = "rebalance storm"
    CLOCK_JUMP = "clock jump"
    CLOCK_SKEW = "clock skew"
    """The clock of a host is wrong from the start."""
    HANGING_HANDLERS = "hanging handlers"
    ENGINES_AWAY = "engines away"
    """All engines are killed, and none starts for some seconds."""
    FLOOD = "flood"
    """A plain producer writes so many commands that the engines need some seconds to read them."""
    COMMANDS_EXPIRE = "commands expire"
    """All engines are frozen for some seconds. Soon after that begins, retention empties `commands`."""
    IDLE = "idle"
    """Nothing is sent for some minutes, while all processes run."""
    QUIET = "quiet"
    """All processes are suspended for hours or a week, while the log's retention and compaction go on."""


class Conditions:
    """The faults that last for a while.

    Attributes:
        occurred: those that had an effect.
    """

    def __init__(self, rng, clock):
        self.rng = rng
        self.occurred = set()
        self._clock = clock
        self._until = {}
        self._last_end = 0.0

    @property
    def are_calm(self):
        return self._clock() >= self._last_end

    def begin(self, fault, host, seconds):
        """Let a fault last for some seconds on a host, or on all if that is None."""
        self._until.setdefault(fault, {})[host] = self._clock() + seconds
        self._last_end = max(self._last_end, self._clock() + seconds)

    def end_all(self):
        self._until.clear()
        self._last_end = 0.0

    def seconds_left(self, fault, host):
        """How long a fault goes on; 0 if it is not in force. The caller lets it have its effect."""
        if (until := self._until.get(fault)) is None:
            return 0.0
        left = max(until.get(host, 0.0), until.get(None, 0.0)) - self._clock()
        if left <= 0:
            return 0.0
        self.occurred.add(fault)
        return left

    def strikes(self, fault, host):
        """Whether a fault hits this request. While it is in force, it hits one in three."""
        return fault in self._until and self.rng.random() < 1 / 3 and self.seconds_left(fault, host) > 0
