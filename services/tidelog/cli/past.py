"""`tidelog history` without a job id: the jobs of a period, or the totals of their concurrency keys."""

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from tidelog.cli.common import lazy_log, open_reads
from tidelog.cli.console import LongTable, format_tags, format_time, print_json_lines, print_message, truncate
from tidelog.cli.progress import ProgressBar
from tidelog.client.methods.past import check_queue_exists
from tidelog.client.usage import answer_past
from tidelog.explain.past.worksheet import Worksheet
from tidelog.util.formatting import seconds

if TYPE_CHECKING:
    from tidelog.explain.past.answers import KeyUsage, PastJob, PastQuestion
    from tidelog.settings import Settings

RowT = TypeVar("RowT")

_JOB_NUMBERS: Final = ("attempts", "failed attempts", "wait", "work")
_JOB_COLUMNS: Final = ("id", "type", "key", "enqueued", "state", "ended", *_JOB_NUMBERS, "tags", "cause")
_KEY_NUMBERS: Final = (
    *("jobs", "succeeded", "failed", "cancelled"),
    *("attempts", "failed attempts", "mean wait", "longest wait", "work seconds"),
)
_KEY_COLUMNS: Final = ("queue", "key", *_KEY_NUMBERS)


async def print_past(settings: Settings, question: PastQuestion, *, as_json: bool) -> None:
    """Print what the log and the tables have. Then raise `HistoryIncomplete` if that may not be all."""
    with Worksheet(question) as sheet:
        async with lazy_log(settings) as lazy, open_reads(settings, lazy) as reads:
            log = await lazy.get()
            with ProgressBar("records") as bar:
                report = partial(bar.show, "Reading the log")
                await answer_past(reads, log, settings.topics.transitions, sheet, report)
            await check_queue_exists(reads, sheet)
        if question.by_key:
            count = await _print(sheet.usage(), _KEY_COLUMNS, _key_cells, as_json=as_json)
        else:
            count = await _print(sheet.jobs(), _JOB_COLUMNS, _job_cells, as_json=as_json)
        if (gaps := sheet.gaps) is not None:
            raise gaps
    if not count:
        print_message("tidelog: no job that matches has changed its state in this period.")


async def _print(
    parts: AsyncIterator[list[RowT]],
    columns: Sequence[str],
    cells: Callable[[RowT], Sequence[str]],
    *,
    as_json: bool,
) -> int:
    table = LongTable(columns, right=(*_JOB_NUMBERS, *_KEY_NUMBERS))
    count = 0
    async for rows in parts:
        count += len(rows)
        if as_json:
            print_json_lines(rows)
        else:
            table.print(map(cells, rows))
    return count


def _job_cells(job: PastJob) -> tuple[str, ...]:
    return (
        job.job_id,
        job.wire_name,
        job.concurrency_key or "",
        format_time(job.enqueued_at),
        job.state,
        format_time(job.terminal_at),
        str(job.attempts),
        str(job.failed_attempts),
        seconds(job.wait_seconds),
        seconds(job.work_seconds),
        format_tags(job.tags),
        truncate(job.cause or ""),
    )


def _key_cells(usage: KeyUsage) -> tuple[str, ...]:
    jobs = usage.jobs, usage.succeeded, usage.failed, usage.cancelled
    return (
        usage.queue,
        usage.concurrency_key or "(none)",
        *(f"{count:,}" for count in (*jobs, usage.attempts, usage.failed_attempts)),
        seconds(usage.wait_seconds / max(usage.attempts, 1)),
        seconds(usage.longest_wait_seconds),
        f"{usage.work_seconds:,.3f}",
    )
