"""The invariant `fence`: no job expires or is granted while a worker counts on its lease."""

from tests.simulation.ledger import Invariant

from tidelog.roles.worker.driver.leases import Phase
from tidelog_events.transitions import Leased, LeaseExpired


class Fence:
    """Compares each committed event with what the living workers believe, by their own clocks.

    A worker's clock may be wrong by any amount. But if a partition's time leaps ahead, at a jump of an
    engine's clock or a takeover, the leases that were last renewed before may end early. So may those
    whose heartbeats retention has deleted.
    """

    def __init__(self, plan, installation, drivers):
        self._installation = installation
        self._drivers = drivers
        self._has_wrong_clocks = plan.engine_clock_errors != {0}
        self._clocks = None

    def note_takeover(self):
        if self._has_wrong_clocks:
            self._installation.ledger.doubt_leases()

    def check(self, events):
        installation = self._installation
        for event in events:
            if isinstance(event, Leased | LeaseExpired):
                for host in self._believers(event):
                    installation.ledger.report(
                        Invariant.FENCE, f"{host} still counts on {event.job_id}, which is {event.TYPE}"
                    )

    def note_clocks(self):
        """Call this before the ledger takes the records of a commit."""
        hosts = self._installation.hosts
        clocks = [host.clock_offset for name, host in hosts.items() if name.startswith("engine")]
        if clocks != self._clocks:
            self._clocks = clocks
            self.note_takeover()

    def _believers(self, event):
        installation = self._installation
        return [
            process.host.name
            for process, driver in self._drivers.items()
            if process.is_alive
            for lease in driver._attempts._held.values()  # noqa: SLF001
            if lease.key.job_id == event.job_id
            and _is_contradicted(lease, event)
            and lease.valid_until > installation.scheduler.now
            and lease.answered_until - installation.setup.lease > installation.ledger.doubted_at
        ]


def _is_contradicted(lease, event):
    """A worker also counts on a lease until its report is confirmed.

    But that report may cause a grant, and the lease of the new attempt may expire.
    """
    if lease.phase is Phase.REPORTED:
        return isinstance(event, LeaseExpired) and event.attempt == lease.grant.attempt
    return lease.phase is Phase.RUNNING
