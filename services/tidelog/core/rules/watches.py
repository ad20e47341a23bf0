"""Tells waiting clients that a job has ended, in the transaction that ends it (docs/protocol/commands.md).

Watches are only in memory, and the oldest make room for new ones. A client whose watch was forgotten sends it
again, and also asks Postgres.
"""

from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog_events.commands import WatchJob
from tidelog_events.replies import Result, WatchReply

MAX_WATCHED_JOBS: Final = 5_000
"""How many jobs of a partition have watches. The oldest are forgotten, and their clients ask again."""
MAX_WATCHES_OF_JOB: Final = 4
"""How many watches one job keeps."""


def watch_job(decision: Decision, command: WatchJob) -> None:
    """Reply now if the job has ended. Otherwise `Decision.emit` replies. The job need not exist yet."""
    state = decision.state
    job = state.jobs.load(command.job_id)
    if job is not None and job.state.is_terminal:
        decision.reply_ended(command, job)
    elif job is None and state.was_purged(command.job_id):
        decision.reply(command, Result.OK, WatchReply, purged=True)
    else:
        others = [each for each in state.watches.pop(command.job_id, ()) if each != command]
        state.watches[command.job_id] = [*others, command][-MAX_WATCHES_OF_JOB:]
        if len(state.watches) > MAX_WATCHED_JOBS:
            state.watches.popitem(last=False)


RULES: Final[Rules] = {WatchJob: watch_job}
