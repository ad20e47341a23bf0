"""A source's dead-letter topic: a sink for the records of failed jobs, which also lets their keys go on.

The jobs are skipped before the transaction that has their letters and the offsets. After a crash in between,
the skips are repeated without effect, and the letters are written once.
"""

from contextlib import AsyncExitStack, aclosing
from typing import TYPE_CHECKING

from tidelog.client.building.ids import new_id
from tidelog.client.errors import unexpected_reply
from tidelog.encryption import DataKeyErased
from tidelog.log.port import Record, TopicPartition
from tidelog.log.scan import scan
from tidelog.observer.context import FindJob
from tidelog.roles.observer.topics.consumer import REPLY_SECONDS, JobTopics
from tidelog.roles.observer.topics.records import SKIP_ACTOR, dead_letter_of, is_failure, stored_record
from tidelog.roles.observer.topics.sink import TopicWriter
from tidelog.topics.groups import dead_letters_id
from tidelog.topics.output_record import OutputRecord
from tidelog.topics.source_record import SourceRecord
from tidelog_events.commands import Skip
from tidelog_events.identity import CommandId, JobId
from tidelog_events.replies import Result
from tidelog_events.transitions import JobEvent

if TYPE_CHECKING:
    from tidelog.client.sending.dispatcher import Dispatcher


class DeadLetterSink(TopicWriter):
    """Writes the dead-letter topic of one source."""

    _subject = "dead letter"
    _dispatcher: Dispatcher

    def __init__(self, using: JobTopics, topic: str) -> None:
        super().__init__(using, dead_letters_id(using.job.wire_name), topic, "now")
        self._failed: list[JobId] = []

    async def _open(self, stack: AsyncExitStack) -> None:
        self._dispatcher, self._failed = await self._open_dispatcher(stack), []

    async def _records_of(self, event: JobEvent, find_job: FindJob) -> list[OutputRecord]:
        if not is_failure(event):
            return []
        try:
            stored = await stored_record(find_job, self._using.codec)
        except DataKeyErased:  # it gets no copy, but must not block its order key
            self._leave_out(event.job_id)
            return []
        if stored is None:
            return []
        letter = await dead_letter_of(event, stored, self._fetch)
        self._failed.append(event.job_id)
        return [letter]

    def _leave_out(self, job_id: JobId) -> None:
        self._failed.append(job_id)

    async def _before_write(self) -> None:
        if not self._failed:
            return
        skips = [Skip(command_id=CommandId(new_id()), job_id=each, actor=SKIP_ACTOR) for each in self._failed]
        for reply in await self._dispatcher.execute_all("skip", skips, REPLY_SECONDS):
            if reply.result not in (Result.SKIPPED, Result.NOT_SKIPPABLE):
                raise unexpected_reply(reply, "skip of a failed job")
        self._failed = []

    async def _fetch(self, wanted: SourceRecord) -> Record | None:
        tp = TopicPartition(wanted.topic, wanted.partition)
        async with aclosing(scan(self._log, tp, wanted.offset + 1, begin=wanted.offset)) as batches:
            async for records, _ in batches:
                return records[0]
        return None
