"""Reports outcomes to the engines: in batches for each partition, repeated until they are confirmed."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from tidelog.roles.worker.driver_port import Outgoing
from tidelog.roles.worker.outcomes import max_size
from tidelog.util.reply_timeouts import DOUBT_SECONDS, TIMEOUT_SECONDS
from tidelog_events.commands import Outcome, Report
from tidelog_events.identity import ClientId, CommandId, Partition, WorkerId, partition_of, queue_of
from tidelog_events.replies import ReportReply, RowResult

_logger = logging.getLogger("tidelog.worker")

_MAX_ROWS = 500
_MAX_BYTES = 400 * 1024
_NOT_SENT_SECONDS = 0.5
"""How long to wait before a report that could not be sent is repeated."""


@dataclass(slots=True)
class _Row:
    outcome: Outcome
    give_up_at: float


@dataclass(slots=True)
class _SentReport:
    rows: list[_Row]
    give_up_at: float
    sent_at: float
    outgoing: Outgoing
    repeat_at: float
    sent_count: int = 1
    is_stored: bool = False


@dataclass(frozen=True, slots=True)
class ReportedRow:
    """An outcome and the engine's result for it.

    If the report `was_repeated`, the result `StaleLease` may only mean that the first copy was applied.
    """

    outcome: Outcome
    result: RowResult
    was_repeated: bool
    message: str | None = None


@dataclass(frozen=True, slots=True)
class UnconfirmedRow:
    """An outcome that no engine has confirmed in time, and whether the log has stored it durably."""

    outcome: Outcome
    is_stored: bool


class Reports:
    """The outcomes of one worker that no engine has confirmed yet."""

    def __init__(
        self, worker_id: WorkerId, partitions: int, next_id: Callable[[], CommandId], lease_seconds: float
    ) -> None:
        self._worker_id = worker_id
        self._partitions = partitions
        self._next_id = next_id
        self._waiting: dict[Partition, list[_Row]] = {}
        self._alone: list[_Row] = []
        self._sent: dict[CommandId, _SentReport] = {}
        # A repeat must arrive while the lease holds, and a heartbeat leaves two thirds of it.
        self._timeout = self._timeout_if_stored = min(TIMEOUT_SECONDS, lease_seconds / 3)

    @property
    def is_empty(self) -> bool:
        """Whether every outcome is confirmed or given up."""
        return not (self._waiting or self._alone or self._sent)

    def are_in_log(self, since: float) -> bool:
        """Whether the log has all unconfirmed outcomes, and they were sent before `since`."""
        return not (self._waiting or self._alone) and all(
            sent.is_stored and sent.sent_at <= since for sent in self._sent.values()
        )

    def add(self, outcome: Outcome, *, give_up_at: float, alone: bool = False) -> None:
        """Report an outcome with the next batch.

        Args:
            outcome: the row.
            give_up_at: when to stop waiting. By then the log has the report, or the lease has expired.
            alone: send a report with only this row, since an engine may reject a whole report for one row.
        """
        row = _Row(outcome, give_up_at)
        if alone:
            self._alone.append(row)
        else:
            self._waiting.setdefault(self._partition(outcome), []).append(row)

    def take(self, limit: int, now: float) -> list[Outgoing]:
        """Return new reports with up to `limit` outcomes, plus earlier reports whose reply is overdue."""
        outgoing: list[Outgoing] = []
        for partition, rows in list(self._waiting.items()):
            outgoing += [self._send(batch, now) for batch in _batches(rows[:limit])]
            del self._waiting[partition]
            if limit < len(rows):
                self._waiting[partition] = rows[limit:]  # now last in the dict: other partitions are next
                break
            limit -= len(rows)
        outgoing += [self._send([row], now) for row in self._alone]
        self._alone = []
        for sent in self._sent.values():
            if sent.repeat_at <= now:
                sent.sent_count += 1
                sent.repeat_at = now + self._timeout
                outgoing.append(replace(sent.outgoing, is_durable=True))
        return outgoing

    def complete(self, reply: ReportReply) -> list[ReportedRow]:
        """Take a reply. Returns nothing for a repeated reply."""
        sent = None if reply.command_id is None else self._sent.get(reply.command_id)
        if sent is None:
            return []
        if len(reply.results) != len(sent.rows):
            _logger.error(
                "Ignored the reply to a report: it has %d results, and the report had %d rows.",
                len(reply.results),
                len(sent.rows),
            )
            return []
        del self._sent[sent.outgoing.command_id]
        return [
            ReportedRow(
                row.outcome, result, sent.sent_count > 1, (reply.messages or {}).get(row.outcome.job_id)
            )
            for row, result in zip(sent.rows, reply.results, strict=True)
        ]

    def reject(self, command_id: CommandId) -> list[Outcome]:
        """An engine rejected a report as invalid. Returns its rows, none if the id is unknown."""
        sent = self._sent.pop(command_id, None)
        return [] if sent is None else [row.outcome for row in sent.rows]

    def appended(self, command_ids: Iterable[CommandId], now: float, *, is_durable: bool) -> list[Outcome]:
        """The log has these commands. The wait for a reply begins now, since an append may be slow.

        Returns their unconfirmed outcomes.
        """
        outcomes: list[Outcome] = []
        for command_id in self._sent.keys() & command_ids:
            sent = self._sent[command_id]
            outcomes += (row.outcome for row in sent.rows)
            sent.is_stored = is_durable
            sent.repeat_at = now + (self._timeout_if_stored if is_durable else self._timeout)
        return outcomes

    def doubt(self, command_ids: Iterable[CommandId], now: float) -> None:
        """These commands may be lost."""
        for sent in map(self._sent.get, command_ids):
            if sent is not None:
                sent.repeat_at = min(sent.repeat_at, now + DOUBT_SECONDS)

    def taken_over(self, partition: Partition, now: float) -> None:
        """An engine took over a partition, which puts its reports in doubt."""
        for command_id, sent in self._sent.items():
            if self._partition(sent.rows[0].outcome) == partition:
                self.doubt([command_id], now)

    def stop(self, now: float) -> None:
        """The worker will miss a later `hello`, so each report is in doubt until it is stored durably."""
        self._timeout = min(self._timeout, DOUBT_SECONDS)
        self.doubt(self._sent, now)

    def not_sent(self, command_id: CommandId, now: float) -> None:
        """A report could not be sent. It is repeated soon."""
        sent = self._sent.get(command_id)
        if sent is not None:
            sent.sent_count -= 1
            sent.repeat_at = now + _NOT_SENT_SECONDS

    def expire(self, now: float) -> list[UnconfirmedRow]:
        """Stop waiting for the reports whose time is over. Returns their rows."""
        rows: list[UnconfirmedRow] = []
        for command_id, sent in list(self._sent.items()):
            if sent.give_up_at <= now:
                del self._sent[command_id]
                rows += [UnconfirmedRow(row.outcome, sent.is_stored) for row in sent.rows]
        return rows

    def next_wake(self) -> float:
        """When `take` or `expire` should be called even if nothing happens; `inf` for never."""
        return min((min(sent.repeat_at, sent.give_up_at) for sent in self._sent.values()), default=inf)

    def command(self, outcomes: list[Outcome]) -> Outgoing:
        """A new report of outcomes that have the same partition."""
        command_id = self._next_id()
        command = Report(
            command_id=command_id,
            reply_to=ClientId(self._worker_id),
            worker_id=self._worker_id,
            outcomes=outcomes,
        )
        return Outgoing(queue_of(outcomes[0].job_id), command_id, command)

    def _partition(self, outcome: Outcome) -> Partition:
        return partition_of(queue_of(outcome.job_id), self._partitions)

    def _send(self, rows: list[_Row], now: float) -> Outgoing:
        outgoing = self.command([row.outcome for row in rows])
        self._sent[outgoing.command_id] = _SentReport(
            rows=rows,
            give_up_at=max(row.give_up_at for row in rows),
            sent_at=now,
            outgoing=outgoing,
            repeat_at=now + self._timeout,
        )
        return outgoing


def _batches(rows: list[_Row]) -> list[list[_Row]]:
    """Split rows into reports that are well below the largest record of the log."""
    batches: list[list[_Row]] = []
    size = _MAX_BYTES
    for row in rows:
        row_size = max_size(row.outcome)
        if size + row_size > _MAX_BYTES or len(batches[-1]) >= _MAX_ROWS:
            batches.append([])
            size = 0
        batches[-1].append(row)
        size += row_size
    return batches
