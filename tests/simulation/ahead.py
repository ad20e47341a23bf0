"""The invariant `ahead`: a record that the log has confirmed is stored under its lease, without a hole."""

from collections import defaultdict

import orjson
from tests.torture.undos import is_on_cancel

from tidelog_events.states import JobState
from tidelog_events.transitions import Leased, Returned, StepRecorded


class RecordsAhead:
    """Follows the results that strict handlers have got before their events. A key is a job and a lease.

    Args:
        is_doubted: whether the log's word may not hold for a lease. Its last records may then be lost.

    Attributes:
        count: how many records have gone ahead.
    """

    def __init__(self, report, is_doubted):
        self._report, self._is_doubted = report, is_doubted
        self._sent = defaultdict(dict)
        self._owed = defaultdict(dict)  # in the order in which the handler got them
        self._open = set()

    @property
    def count(self):
        return sum(map(len, self._sent.values()))

    def sent(self, command):
        """The log has a command."""
        if _goes_ahead(command):
            self._sent[command["job_id"], command["lease"]][command["name"]] = command

    def got(self, leased, name, result):
        """A handler has got a result that has no event. Returns whether the log has its command."""
        key = leased.job_id, leased.sequence
        command = self._sent[key].get(name)
        if command is None or result != (None if command.get("marks") else command["value"]):
            return False
        self._owed[key][name] = result
        if key not in self._open:
            self._check_end(key)
        return True

    def has_lost(self, job_id, lease):
        """Whether the handler of an ended lease may have got, or may yet get, a result without a record."""
        return bool(self._sent.get((job_id, lease))) and self._is_doubted(job_id, lease)

    def may_be_refused(self, command, reason, *, is_forwarded):
        """Nobody reads the refusal of a record that went ahead, so it reaches `rejects`."""
        if not _goes_ahead(command):
            return False
        key = command["job_id"], command["lease"]
        if reason.startswith("StepMissing"):
            return is_forwarded or self._is_doubted(*key)  # a forwarded copy may overtake its predecessor
        return reason == "StaleLease" and (command["name"] not in self._owed[key] or self._is_doubted(*key))

    def check(self, event, job):
        """`job` is as the event has left it."""
        key = event.job_id, job.lease
        if isinstance(event, Leased):
            self._open.add(key)
        elif key not in self._open:
            return
        elif isinstance(event, StepRecorded) and event.worker_id is not None:
            self._check_record(key, event)
        elif event.state is not JobState.LEASED:
            self._open.remove(key)
            if isinstance(event, Returned) and event.wait is not None and self._owed[key]:
                self._report(f"{event.job_id} waits behind a hole: it lacks {list(self._owed[key])}")
            self._check_end(key)

    def _check_record(self, key, event):
        if not (owed := self._owed[key]):
            return
        name = next(iter(owed))
        if name != event.name:
            self._report(
                f"{event.job_id} has a hole: {event.name} is recorded, but the earlier {name} is not"
            )
        elif owed.pop(name) != (None if is_on_cancel(event) else orjson.loads(bytes(event.value))):
            self._report(f"{event.job_id} has recorded another value of {name} than its handler got")

    def _check_end(self, key):
        if self._owed[key] and not self._is_doubted(*key):
            self._report(f"{key[0]} got {list(self._owed[key])} in lease {key[1]}, which has not recorded it")


def _goes_ahead(command):
    return command["type"] == "record_step" and "reply_to" not in command
