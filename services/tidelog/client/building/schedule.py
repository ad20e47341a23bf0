"""`Schedule`: enqueues jobs at the times of a cron expression."""

from copy import copy
from dataclasses import replace
from datetime import timedelta
from typing import Unpack
from zoneinfo import ZoneInfo

from msgspec.structs import replace as replace_fields

from tidelog.client.building.catalog import Catalog
from tidelog.client.building.checking import check_command
from tidelog.client.building.ids import now
from tidelog.client.building.job_options import ScheduleOptions, encoded_options, overridden, with_declared
from tidelog.client.building.job_request import JobRequest, request_of
from tidelog.client.building.newjob import named_policy
from tidelog.client.invalid import InvalidCommand, shown
from tidelog_events.commands import PutSchedule
from tidelog_events.cron import read_cron
from tidelog_events.identity import QueueName, ScheduleId, queue_of
from tidelog_events.jsontext import Json, loads
from tidelog_events.options import NOT_IN_SCHEDULES
from tidelog_events.specs import DEFAULT_PRIORITY
from tidelog_events.spellings import expand_cron
from tidelog_events.states import CatchUp
from tidelog_events.wire import to_wire


class Schedule:
    """Enqueues a job at the times of a cron expression.

    Pass it to `Client.put_schedule`. To declare a schedule in an application, use `App.schedule`.

    Args:
        schedule_id: `<queue>/<name>`. The jobs run on this queue, which must be the handler's.
        cron: five fields, or six with leading seconds. `every`, `daily`, `weekly` and `monthly` return such
            expressions. `@hourly`, `@daily`, `@weekly`, `@monthly` and `@yearly` are expanded to their five
            fields.
        job: what `handler.job(...)` returned, or a wire name, which means the application's declaration.
            The jobs get its priority, tags, concurrency key and order key.
        payload: any JSON value. Only with a wire name.
        time_zone: an IANA time zone for the cron expression, such as `Europe/Berlin`. The default is UTC,
            but a Django project with another `TIME_ZONE` must name one.
        catch_up: if an engine handles a tick more than a minute late, `Coalesce` all such ticks into
            one job, which is the default, or `Skip` them.
        no_overlap: skip a tick while an earlier job of the schedule has not ended.
        tags: labels and key-value pairs of the jobs, at most 32.
        retry: overrides the handler's retry policy.
        priority: the priority of the jobs, as in `NewJob`.
        concurrency_key: the concurrency key of the jobs, such as the tenant that the schedule is for.
        expires_in: seconds, or a timedelta, from a tick or trigger to the deadline of its job.
        cancel_at_deadline: as in `NewJob`.

    Raises:
        InvalidCommand: a field is malformed; or the job's type has another queue, a unique key, a debounce or
            a data key.
        ValueError: `payload` is given, but `job` has its own.
    """

    __slots__ = ("_by_name", "_checked", "_fields", "_has_time_zone", "_own", "has_secrets")

    def __init__(
        self,
        schedule_id: str,
        cron: str,
        job: JobRequest | str,
        payload: object = None,
        **options: Unpack[ScheduleOptions],
    ) -> None:
        if unknown := options.keys() - ScheduleOptions.__optional_keys__:
            raise TypeError(f"{min(unknown)!r} is not an option of a schedule")
        request = request_of(job, payload)
        self.has_secrets = request.has_secrets
        time_zone = options.get("time_zone")
        self._has_time_zone = time_zone is not None
        time_zone = "UTC" if time_zone is None else time_zone
        cron, policy = expand_cron(cron), named_policy(options.get("retry"), request)
        self._own: dict[str, Json] = {
            "schedule_id": schedule_id,
            "cron": cron,
            "time_zone": time_zone,
            "wire_name": request.wire_name,
            "payload": loads(request.payload),
            "tags": [],
            "retry": None if policy is None else to_wire(policy),
            "catch_up": CatchUp.COALESCE,
            "no_overlap": False,
            "expires_in": None,
            "cancel_at_deadline": False,
            **encoded_options(options),
        }
        self._fields = {"priority": DEFAULT_PRIORITY, **self._own}
        self._checked = self.command()
        if read_cron(cron, time_zone).next_after(now()) is None:
            raise InvalidCommand("cron", f"cron {shown(cron)} never fires in {time_zone}")
        self._by_name = request if isinstance(job, str) else None
        if self._by_name is None:
            self._declare(request)

    def _declare(self, job: JobRequest) -> None:
        """Take the options that the job's type declares. Its `key` yields to the id that each tick has."""
        if job.queue != self.queue:
            name = self.schedule_id.partition("/")[2]
            raise InvalidCommand(
                "schedule_id",
                f"schedule_id {shown(self.schedule_id)} has the queue {self.queue!r}, but the job "
                f"{job.wire_name!r} has {job.queue!r}, and both need the same one. Call the schedule "
                f"{job.queue}/{name}, or declare the job with queue={self.queue!r}",
            )
        for option in NOT_IN_SCHEDULES:
            if option in job.options:
                raise InvalidCommand(
                    "wire_name",
                    f"the job {job.wire_name!r} declares a {option}, which no job of a schedule can have. "
                    "Schedule another job, which starts this one with ctx.follow_up",
                )
        self._fields = {"priority": DEFAULT_PRIORITY, **with_declared(self._own, job.options)}
        self._fields.pop("key", None)
        self.has_secrets = job.has_secrets
        self._checked = self.command()

    @property
    def schedule_id(self) -> ScheduleId:
        """`<queue>/<name>`."""
        return self._checked.schedule_id

    @property
    def queue(self) -> QueueName:
        """The queue of the jobs."""
        return queue_of(self.schedule_id)

    @property
    def cron(self) -> str:
        """The cron expression."""
        return self._checked.cron

    @property
    def time_zone(self) -> str:
        """The time zone of the cron expression."""
        return self._checked.time_zone

    @property
    def wire_name(self) -> str:
        """Selects the handler of the jobs."""
        return self._checked.wire_name

    def command(self, *, actor: str | None = None, command_id: str | None = None) -> PutSchedule:
        """The command that creates the schedule. Raises `InvalidCommand`."""
        return check_command(PutSchedule, actor=actor, command_id=command_id, **self._fields)

    def __repr__(self) -> str:
        return f"Schedule({self.schedule_id!r}, {self.cron!r}, {self.wire_name!r})"


def check_time_zone(schedule: Schedule) -> None:
    """Raise `InvalidCommand` if a schedule names no zone, and needs one. Django's settings must be loaded."""
    if not schedule._has_time_zone:  # noqa: SLF001
        check_default_time_zone()


def check_default_time_zone() -> None:
    """For a schedule without a zone. Raises `InvalidCommand` if its author may mean another one than UTC."""
    from tidelog.settings import current_project

    project = current_project()
    zone = "UTC" if project is None else project.time_zone()
    if zone != "UTC" and ZoneInfo(zone).utcoffset(None) != timedelta(0):  # None for a zone with changes
        raise InvalidCommand(
            "time_zone",
            f"time_zone is missing, and the project's zone is not UTC. Pass time_zone={zone!r} for its local "
            "time, or time_zone='UTC'",
        )


def declared_schedule(schedule: Schedule, catalog: Catalog) -> Schedule:
    """If a schedule was made from a wire name, the schedule for its declaration. Raises as `Schedule`.

    Its id may choose another queue of the application, as an enqueue may.
    """
    if (by_name := schedule._by_name) is None or (declaration := catalog.find(by_name.wire_name)) is None:  # noqa: SLF001
        return schedule
    request = declaration.request_for(by_name.payload)
    if any(each.queue == schedule.queue for each in catalog.job_types.values()):
        request = replace(request, queue=schedule.queue)
    declared = copy(schedule)
    declared._declare(request)  # noqa: SLF001
    return declared


def bare_command(schedule: Schedule, command: PutSchedule) -> PutSchedule | None:
    """For a schedule that was made from a wire name, its command as one that its job type completes."""
    if schedule._by_name is None:  # noqa: SLF001
        return None
    return replace_fields(command, complete=False, without=overridden(schedule._own))  # noqa: SLF001


def definition_of(schedule: Schedule) -> dict[str, Json]:
    """The fields of a schedule as JSON values, including those that have their default."""
    fields = schedule._fields
    return {**fields, "catch_up": str(fields["catch_up"])}
