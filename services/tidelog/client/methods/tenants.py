"""The method of `Client` that removes a tenant."""

from collections.abc import Callable
from datetime import timedelta

from tidelog.client.building.checking import check_command
from tidelog.client.building.starter import current_starter
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import access_to_jobs
from tidelog.client.methods.key_control import KeyMethods
from tidelog.client.methods.schedules import ScheduleMethods
from tidelog.client.removal.outcome import TenantRemoval, called_by_own_job
from tidelog.client.removal.phases import Removal
from tidelog.client.removal.remains import with_remains
from tidelog.client.removal.tenant import Tenant
from tidelog_events.commands import PauseKey
from tidelog_events.identity import ALL_QUEUES, JobId
from tidelog_events.spellings import in_seconds


class TenantMethods(KeyMethods, ScheduleMethods):
    """Removes all that belongs to one concurrency key."""

    async def remove_tenant(
        self,
        key: str,
        *,
        dry_run: bool = False,
        actor: str | None = None,
        on_progress: Callable[[TenantRemoval], object] | None = None,
        timeout: float | timedelta = 60.0,
    ) -> TenantRemoval:
        """End and delete the jobs, the schedules and the controls of a concurrency key, in all queues.

        It suspends the key, cancels its jobs, lets their undos finish, and purges them. That includes what
        these jobs have started without a key. After an error or an interruption, repeat the call.

        The log and the archive keep the jobs, with their payloads, and the audit and the table of usage keep
        the key, as `remains` in the result says. Afterwards, `erase` makes the values unreadable that were
        encrypted with a data key. If `is_known` is False, check the spelling of the key.

        Args:
            key: the tenant's concurrency key. Stop enqueueing jobs with it beforehand.
            dry_run: only report what would be removed, or raise why it cannot be.
            actor: who does it, for the audit.
            on_progress: called with the result so far.
            timeout: how long to wait for a reply, for the tables, for handlers to stop, and for the next undo
                to end.

        Raises:
            TenantNotRemoved: something is in the way. If the removal had begun, the key stays suspended.
            ReplyTimeout, ProjectionBehind: an engine or Postgres did not keep up.
        """
        check_command(PauseKey, actor=actor, queue=ALL_QUEUES, concurrency_key=key, partition=0)
        starter = current_starter(self._dispatcher.starter)
        if starter is not None and starter.tag in Tenant(key).tags:
            raise called_by_own_job(key)
        access = access_to_jobs(self, in_seconds(timeout))
        removal = Removal(key, self, access, actor, on_progress, self._first_reason)
        result = await removal.run(dry_run=dry_run)
        model = await access.showing(Writes.NONE)
        has_large_values = self.large_values is not None
        return await with_remains(result, model, self._log_retention, has_large_values=has_large_values)

    async def _first_reason(self, job_id: JobId) -> str:
        return "" if self._explain is None else f"{job_id}: {(await self._explain(job_id)).sentence}"
