"""Answers a question about a period: from the tables of usage where they can, and otherwise from the log."""

import logging
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tidelog.client.errors import NoProjection, ProjectionBehind
from tidelog.client.freshness import Writes
from tidelog.client.reading import CATCH_UP_SECONDS, Reads
from tidelog.explain.past.reading import ReadProgress, read_past
from tidelog.explain.past.usage import pour_counted
from tidelog.explain.past.worksheet import Worksheet
from tidelog_postgres.errors import ProjectionError
from tidelog_projections.read.usage import Period

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.client")


async def answer_past(
    reads: Reads[Projection], log: Log, topic: str, sheet: Worksheet, report: ReadProgress
) -> None:
    """Fill a worksheet. Raises as `read_past`."""
    question = sheet.question
    whole = [Period(question.since, question.until)]
    uncounted = await _add_counted(reads, sheet) if question.by_key and not question.tag_groups else None
    if uncounted is None or uncounted == whole:
        await read_past(log, topic, sheet, report)
        return
    progress = _SummedProgress(report)
    for period in uncounted:
        with Worksheet(replace(question, since=period.since, until=period.until)) as part:
            await read_past(log, topic, part, progress.next_part())
            if part.complete_since is not None and period.until < question.until:
                part.complete_since = min(part.complete_since, period.until)  # the tables go on from there
            await sheet.add_sheet(part)


async def _add_counted(reads: Reads[Projection], sheet: Worksheet) -> list[Period] | None:
    """Add what the tables have. Returns the periods that are left, or None if the tables cannot be read."""
    try:
        try:
            tables = await reads.showing(Writes.ALL_DECIDED, sheet.question.queue, CATCH_UP_SECONDS)
            is_current = True
        except ProjectionBehind:
            tables = await reads.showing(Writes.NONE, timeout=0)
            is_current = False
        return await pour_counted(
            tables, sheet.question, sheet.drop_usage, sheet.add_usage, is_current=is_current
        )
    except NoProjection:
        return None
    except ProjectionError as error:
        _logger.warning("Reading the usage from the log, which is slow, since the tables fail: %s", error)
        sheet.drop_usage()
        return None


class _SummedProgress:
    """Reports the progress of several readings as that of one."""

    def __init__(self, report: ReadProgress) -> None:
        self._report = report
        self._total = 0

    def next_part(self) -> ReadProgress:
        before = self._total

        def report(done: int, total: int) -> None:
            self._total = before + total
            self._report(before + done, self._total)

        return report
