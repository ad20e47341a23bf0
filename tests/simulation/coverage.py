"""Sums up many runs: what occurred in them, and what did not."""

from collections import Counter
from textwrap import fill

from tests.fold import LEGAL_TRANSITIONS
from tests.simulation.conditions import Fault
from tests.simulation.replays import FEATURES
from tests.simulation.sagas import SAGA_FEATURES

from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.steps import StepKind
from tidelog_events.transitions import TRANSITION_CLASSES

SIZE_FEATURES = ("cold job", "cut cascade", "takeover during a cascade")

_DAY = 86_400
_POSSIBLE = {
    "events": [cls.TYPE for cls in TRANSITION_CLASSES],
    "changes of state": sorted(f"{before} to {after}" for before, after in LEGAL_TRANSITIONS),
    "commands": list(COMMANDS_BY_TYPE),
    "steps": list(StepKind),
    "strict handlers": FEATURES,
    "sagas": list(SAGA_FEATURES),
    "size": SIZE_FEATURES,
    "faults": list(Fault),
}


class Coverage:
    """For each thing that may occur, the number of runs in which it did."""

    def __init__(self):
        self._runs = {group: Counter() for group in _POSSIBLE}
        self._totals = Counter()

    def add(self, result):
        for group, names in result.occurred.items():
            self._runs[group].update(names)
        self._totals.update(
            runs=1,
            failed=int(result.violation is not None),
            days=result.seconds / _DAY,
            suspended=result.suspended / _DAY,
            takeovers=result.takeovers,
            from_copies=result.from_copies,
            cpu=result.cpu_seconds,
            **result.went_ahead,
        )

    @property
    def missing(self):
        """What occurred in no run."""
        return [name for group, names in _POSSIBLE.items() for name in names if not self._runs[group][name]]

    def __str__(self):
        totals = self._totals
        paragraphs = [
            f"Runs with {group}: {', '.join(f'{name} ({runs})' for name, runs in counts.most_common())}."
            for group, counts in self._runs.items()
        ]
        paragraphs.append(f"Did NOT occur: {', '.join(self.missing) or 'nothing'}.")
        cpu = totals["cpu"] / max(totals["runs"], 1)
        paragraphs.append(
            f"Seeds: {totals['runs']}. Failed: {totals['failed']}. Takeovers checked: {totals['takeovers']},"
            f" of which {totals['from_copies']} began with a standby's copy."
            f" {totals['records']} records of steps and {totals['enqueues']} enqueues went ahead, and there"
            f" were {totals['extra_jobs']} extra jobs."
            f" {totals['days']:.1f} simulated days, of which all processes were suspended for"
            f" {totals['suspended']:.1f}. {cpu:.3f} s of CPU for each seed."
        )
        return "\n\n".join(fill(paragraph, 110) for paragraph in paragraphs)
