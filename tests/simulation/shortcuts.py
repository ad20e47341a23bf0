"""Follows the commands that take the shortcut, which the log does not show.

The ledger gets each of them just before the transaction that has decided it. So it owes the command exactly
one reply, like a command in the log, and none if that transaction is never committed. An engine may skip a
command in the log only in return for one that it has committed from memory.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import contextmanager

import orjson
from tests.simulation.ledger import Invariant
from tests.simulation.machine import replaced

from tidelog.log.port import UNLOGGED_OFFSET, TopicPartition
from tidelog.log.shortcut.mailbox import Mailbox
from tidelog.log.shortcut.offers import Offers
from tidelog.roles.engine.commit_batch import CommitBatch
from tidelog.roles.engine.processor import Processor
from tidelog_events.codec import values_in


class ShortcutWatch:
    """Checks the invariant `shortcut`.

    Attributes:
        committed: how many commands have taken the shortcut into a committed transaction.
        skipped: how many of them were also appended to the log, and skipped there.
    """

    def __init__(self, installation):
        self.committed = self.skipped = 0
        self._installation, self._ledger = installation, installation.ledger
        self._ends, self._deciding, self._transactions = {}, {}, {}
        self._decided, self._skipped, self._skippable = defaultdict(list), defaultdict(list), Counter()
        self._records = set()

    def take(self, records):
        """The log has committed these records."""
        _, commands, skipped = self._transactions.pop(id(records), (None, [], []))
        self.committed += len(commands)
        self.skipped += len(skipped)
        if commands:
            self._ledger.take(commands)
        self._skippable.update(bytes(each.value) for each in commands)
        for value in map(bytes, skipped):
            self._skippable[value] -= 1
            if self._skippable[value] < 0:
                self._ledger.report(Invariant.SHORTCUT, f"{value} was skipped, but not decided")
            if (command_id := orjson.loads(value).get("command_id")) in self._ledger.unanswered:
                self._ledger.unanswered[command_id] -= 1
        self._records.update(record for record in records if record.headers)

    @contextmanager
    def watching(self):
        real_add, real_deliver, real_decide = Offers.add, Mailbox.deliver, Processor._decide  # noqa: SLF001
        real_count, real_records = CommitBatch.count_input, CommitBatch.records

        def add(offers, offer):
            _, end = self._installation.network.store.bounds(TopicPartition(*offer.records[0][:2]))
            self._ends |= {record.value: end for record in offer.records}
            real_add(offers, offer)
            self._installation.crash_after_offer_if_due()

        async def decide(processor, term, pipeline, intake, record, *others):
            if record.offset >= UNLOGGED_OFFSET:
                if term.positions.commands < self._ends[record.value]:
                    self._ledger.report(Invariant.SHORTCUT, f"{record.value} has overtaken the log")
                self._deciding[pipeline] = (record._replace(value=each) for each in values_in(record.value))
            elif pipeline.entrance is not None and pipeline.entrance.has_taken(record):
                self._skipped[pipeline.batch] += values_in(record.value)
            await real_decide(processor, term, pipeline, intake, record, *others)
            self._deciding.pop(pipeline, None)

        def count_input(batch, size):
            real_count(batch, size)
            for pipeline, commands in self._deciding.items():
                if pipeline.batch is batch:
                    self._decided[batch].append(next(commands))

        def records(batch, *arguments):
            found = real_records(batch, *arguments)
            self._transactions[id(found)] = found, self._decided.pop(batch, []), self._skipped.pop(batch, [])
            return found

        def deliver(mailbox, copy):
            if copy.original() not in self._records:
                self._ledger.report(Invariant.SHORTCUT, f"{copy.record.value} has come before its commit")
            real_deliver(mailbox, copy)

        with (
            replaced(Offers, add=add),
            replaced(Mailbox, deliver=deliver),
            replaced(Processor, _decide=decide),
            replaced(CommitBatch, count_input=count_input, records=records),
        ):
            yield
