"""Runs `tidelog replay` with every job cold that is not leased, after each decision."""

from contextlib import contextmanager
from unittest.mock import patch

from tidelog.core.changelog import decode_job, take_changes
from tidelog.core.entries import is_job_key
from tidelog.core.installation import Installation
from tidelog.core.state.partition import NO_LIMIT
from tidelog_events.instants import LAST_INSTANT


class _Entries(dict):
    """An archive that only gives cold jobs back. Ended jobs stay in the table, so it has to find none."""

    def read(self, job):
        return decode_job(self[job.job_id])

    def is_saved(self, key):
        return key in self

    def find(self, _job_id):
        return None

    def first_ends(self):
        return {}

    def members(self, *_):
        return []

    begin_scans = take_purges = members


@contextmanager
def cold_jobs():
    """Within the block, installations cool their jobs."""
    outputs_of = Installation._outputs  # noqa: SLF001  no public method sees each decision

    def cool(installation, decision):
        state = decision.state
        if state.jobs.archive is None:
            state.jobs.archive = _Entries()
        state.checkpoint(LAST_INSTANT, NO_LIMIT)
        saved = {key: value for key, value in take_changes(state) if is_job_key(key)}
        state.jobs.archive.update(saved)
        state.jobs.evict(saved, lambda _: True, state.dirty)
        return outputs_of(installation, decision)

    with patch.object(Installation, "_outputs", cool):
        yield
