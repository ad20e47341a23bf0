"""The invariant `extra jobs`: holding jobs ahead changes nothing that a handler or an operator relies on.

The audit checks that no handler runs under a lease that is released as unstarted.
"""

from collections import Counter, defaultdict

from tests.simulation.machine import replaced

from tidelog.roles.worker.driver.attempts import Attempts
from tidelog_events.instants import from_seconds
from tidelog_events.transitions import (
    Enqueued,
    JobTransition,
    Leased,
    LeaseExpired,
    QueueEvent,
    Requeued,
    Revived,
    Succeeded,
)

_HELD_COMMANDS = (
    "pause_queue",
    "set_concurrency_limit",
    "set_key_limit",
    "set_rate_limit",
    "set_key_rate_limit",
)


class ExtraJobChecks:
    """Compares the events with the slots that workers give, and with what handlers see.

    Args:
        is_doubted: whether the time of a partition may have leapt during a lease.

    Attributes:
        slots: those of each worker, if only its crash can let its leases expire. Otherwise None.
    """

    def __init__(self, report, is_doubted):
        self.slots = None
        self._report, self._is_doubted = report, is_doubted
        self._held_commands = set()
        self._restrictions = {}  # the last pause or limit of each queue
        self._expiries = Counter()
        self._leases = {}  # the last one of each job
        self._unreported = defaultdict(dict)  # by worker and job, the leases without an outcome in the log
        self._waited = {}
        self._has_had_a_turn = set()
        self._first_leases = set()

    def sent(self, command):
        """The log has a command. A handler's own pause is no such command, and may be late."""
        if command["type"] in _HELD_COMMANDS:
            self._held_commands.add(command["command_id"])
        for row in command.get("outcomes", ()):
            held = self._unreported[command["worker_id"]]
            if row["job_id"] in held and held[row["job_id"]].sequence == row["lease"]:
                del held[row["job_id"]]

    def check(self, event):
        if isinstance(event, JobTransition) and event.job_id in self._leases:
            self._unreported[self._leases[event.job_id].worker_id].pop(event.job_id, None)
        match event:
            case QueueEvent() if event.cause_command_id in self._held_commands:
                ends_pause, lifts_limit = (
                    getattr(event, "automatic", False),
                    getattr(event, "limit", 1) is None,
                )
                if not (ends_pause or lifts_limit):
                    self._restrictions[event.queue] = event
            case Enqueued() | Requeued() | Revived():
                self._has_had_a_turn.discard(event.job_id)
            case Leased():
                self._leases[event.job_id] = self._unreported[event.worker_id][event.job_id] = event
                self._check_risk(event.worker_id)
                if event.job_id not in self._has_had_a_turn:
                    self._first_leases.add((event.job_id, event.sequence))
            case LeaseExpired():
                self._has_had_a_turn.add(event.job_id)
                self._expiries[event.worker_id] += 1
                if self.slots is not None and self._expiries[event.worker_id] > self.slots:
                    self._report(f"the crash of {event.worker_id} is charged to more jobs than it has slots")
            case Succeeded() if event.worker_id is not None:
                leased = self._leases[event.job_id]
                waited = from_seconds(self._waited[event.job_id, leased.sequence])
                if event.started_at != min(leased.at + waited, event.at):
                    self._report(f"the started_at of {event.job_id} is not {waited} µs after its lease")

    def _check_risk(self, worker_id):
        """Few crashes hit the worst moment, so this counts what a crash would be charged to right now."""
        leases = self._unreported[worker_id].values()
        jobs = Counter(lease.cause_command_id for lease in leases)
        slots = {lease.cause_command_id: lease.extra.slots for lease in leases if lease.extra}
        at_risk = sum(min(count, slots.get(claim, count)) for claim, count in jobs.items())
        if self.slots is not None and at_risk > self.slots:
            self._report(f"a crash of {worker_id} would now be charged to {at_risk} jobs")

    def handler_wrote(self, line):
        """A handler has written a line to its journal."""
        self._has_had_a_turn.add(line["job_id"])
        if (line["job_id"], line["lease"]) in self._first_leases and line["attempt"] != 1:
            self._report(f"ctx.attempt is {line['attempt']} in the first run of {line['job_id']}")

    def noting_slots(self):
        """A job starts when it gets its slot. A frozen process may begin any handler much later."""
        real = Attempts.add

        def add(attempts, grant, *args, **options):
            started = attempts.started
            real(attempts, grant, *args, **options)
            if attempts.started > started:
                self._check_start(grant, options.get("waited", 0.0))

        return replaced(Attempts, add=add)

    def _check_start(self, grant, waited):
        self._waited[grant.job_id, grant.lease] = waited
        restriction = self._restrictions.get(grant.queue)
        is_late = grant.extra and restriction is not None and restriction.sequence > grant.lease
        if is_late and not self._is_doubted(grant.job_id, grant.lease):
            self._report(f"the extra job {grant.job_id} has started after {restriction.TYPE} was committed")
