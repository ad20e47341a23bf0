"""`check_deploy`: checks an application against an installation, or against the shapes saved from one."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from tidelog.admin.check.decoding import Misfit
from tidelog.admin.check.keys import KeyCheck, check_templates, keys_of
from tidelog.admin.check.report import NO_ENCRYPTION, Application, CheckTally, DeployCheck
from tidelog.admin.check.sample import DAY, INDEXED_DAYS, Sampler
from tidelog.admin.check.shapes import JobShape, Shapes, example_of
from tidelog.handler.durable.undo import RecordedUndo
from tidelog.handler.durable.versions import has_own_records
from tidelog.log.port import Log
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import first_few, plural
from tidelog.values.cipher import place_of_step
from tidelog.values.codec import ValueCodec
from tidelog.values.envelope import DataKeyErased, DataKeyMissing, Envelope, Place, Undecryptable
from tidelog.values.errors import ValueUnreadable
from tidelog_events.identity import JobId, QueueName, actor_of
from tidelog_events.instants import Instant, format_instant
from tidelog_events.jsontext import JsonBytes, from_python
from tidelog_events.states import JobState
from tidelog_events.steps import StepValue
from tidelog_events.undos import ON_CANCEL, Undos
from tidelog_events.wire import decode
from tidelog_projections.projection import Projection
from tidelog_projections.read import jobs, queries
from tidelog_projections.read.payloads_in_use import (
    JobPast,
    LiveJob,
    controlled_keys,
    dead_letters,
    job_past,
    last_enqueues,
    live_jobs,
    schedule_payloads,
    stopping_jobs,
)
from tidelog_projections.tables.job_types import job_types

DAYS: Final = 35


@dataclass(frozen=True, slots=True)
class CheckTarget:
    """Where the jobs are, and how much of them to read.

    Attributes:
        codec: the application's keys and its store of large values.
        queues: the queues that its workers serve besides the declared ones.
        days: how far the sample of the log goes back.
        seconds: when to stop with an incomplete result.
        save: is called with the shapes of the jobs.
        quotes_keys: whether a finding may name a key of a payload that the handler does not have.
        replay: replays a job of a durable handler. Without it, no handler runs.
    """

    log: Log
    topics: Topics
    projection: Projection
    codec: ValueCodec
    queues: Collection[str] = ()
    days: int = DAYS
    quotes_keys: bool = field(default=True, kw_only=True)
    replay: Callable[[JobPast], Awaitable[Misfit | None]] | None = field(default=None, kw_only=True)
    seconds: float | None = None
    save: Callable[[Shapes], object] | None = None


async def check_deploy(
    app: Application,
    against: CheckTarget | Shapes,
    *,
    ignored: Collection[str] = (),
    other_queues: Collection[str] = (),
) -> DeployCheck:
    """Decode the jobs that the workers of an application will get. This runs its validators.

    Args:
        app: the new code.
        against: the jobs.
        ignored: job types whose past jobs in the log, keys with controls and keys of unknown origin do not
            count.
        other_queues: the queues of other applications. `*` stands for any string.

    Raises:
        LogError, ProjectionError, KeyStoreUnavailable: a service does not respond.
    """
    if isinstance(against, Shapes):
        return _check_shapes(app, CheckTally(app, ignored, other_queues=other_queues, is_shape=True), against)
    report = CheckTally(
        app,
        ignored,
        other_queues=other_queues,
        saves_shapes=against.save is not None,
        quotes_keys=against.quotes_keys,
    )
    report.check_declarations(against.queues)
    reader, is_complete = _Reader(app, against, report), False
    limit = asyncio.timeout(against.seconds)
    try:
        async with limit:
            await reader.read_tables()
            is_complete = await reader.read_log()
    except TimeoutError:
        if not limit.expired():
            raise
        report.notes.append(
            f"What could not be read in {against.seconds:g} s. `tidelog check` has no such limit."
        )
    templates = reader.keys.finish()
    result = report.result(is_complete=is_complete)
    if against.save is not None:
        shapes = [shape for _, known in sorted(report.shapes.items()) for _, shape in sorted(known.items())]
        lost = {queue: sorted(names) for queue, names in report.unowned_types.items()}
        now = format_instant(wall_clock())
        against.save(Shapes(1, now, is_complete, result.not_checked, shapes, result.unowned, lost, templates))
    return result


def _check_shapes(app: Application, report: CheckTally, shapes: Shapes) -> DeployCheck:
    report.notes += [
        f"Jobs after {shapes.saved_at}, when the file was saved.",
        "Values: members of enums, formats such as UUIDs and dates, bounds, validators, and encryption keys.",
        *shapes.not_checked,
    ]
    report.check_declarations()
    for queue, count in shapes.unowned.items():
        report.add_unowned(queue, count, shapes.unowned_types.get(queue, ()))
    check_templates(app, report, shapes.templates)
    for job in shapes.jobs:
        steps = [
            StepValue(name=s.name, kind=s.kind, value=from_python(example_of(s.value))) for s in job.steps
        ]
        report.check(job, from_python(example_of(job.payload)), steps)
    return report.result(is_complete=shapes.is_complete)


class _Reader:
    """Reads and decrypts the jobs of an application: all in its queues, and all of its job types."""

    def __init__(self, app: Application, installation: CheckTarget, report: CheckTally) -> None:
        self._app = app
        self._installation = installation
        self._report = report
        self._queues = {*app.registry.queues, *installation.queues}
        self._wire_names = {definition.wire_name for definition in app.registry}
        self._strict = {definition.wire_name for definition in app.registry if definition.version}
        self._of_others: set[tuple[str, str]] = set()
        """The queues and the wire names that the log has from applications with other names."""
        self.keys = KeyCheck(app, report, (), ())

    async def read_tables(self) -> None:
        """Check the schedules, and the jobs that have not ended. One that runs may get another attempt."""
        read, after = self._installation.projection.read, ""
        await self._read_declarations()
        while schedules := await read(schedule_payloads, after):
            for schedule in schedules:
                after = schedule.schedule_id
                shape = JobShape("schedule", schedule.queue, schedule.wire_name, None, schedule_id=after)
                keys = None if after in self._app.schedules else keys_of(schedule)  # a worker replaces those
                await self._check(shape, schedule.payload, keys=keys)
        job = None
        while page := await read(live_jobs, job):
            begun = await self._begun(page)
            for job in page:
                shape = JobShape("waiting", job.queue, job.wire_name, None, has_begun=job.job_id in begun)
                await self._check(shape, job.payload, job.steps, job.job_id, keys_of(job))
        await self._check_stopped_keys()
        if self._installation.replay:
            for queue, wire_name, count in await read(dead_letters, list(self._strict)):
                shape = JobShape("waiting", queue, wire_name, None, count=count)
                self._report.skip("Dead letters, which a requeue would give to this code", wire_name, shape)

    async def _read_declarations(self) -> None:
        read = self._installation.projection.read
        declared = await read(job_types)
        self.keys = KeyCheck(self._app, self._report, declared, await read(controlled_keys))
        owner = actor_of(self._app.name)
        own = {(each.declaration.queue, each.wire_name) for each in declared if each.application == owner}
        self._of_others.update({(each.declaration.queue, each.wire_name) for each in declared} - own)

    async def _check_stopped_keys(self) -> None:
        """A dead letter that stops its order key would no longer hold back the jobs with another key."""
        job = None
        while page := await self._installation.projection.read(stopping_jobs, list(self._wire_names), job):
            for job in page:
                shape = JobShape("waiting", job.queue, job.wire_name, None)
                with suppress(ValueUnreadable):
                    payload = await self._decrypt(
                        shape, job.payload, Place("payload", job.queue, job.wire_name)
                    )
                    self.keys.add(shape, {"order_key": job.order_key or ""}, payload)

    async def _begun(self, page: Sequence[LiveJob]) -> set[JobId]:
        """The jobs that have recorded a step, or are in a wait, which has no record before its end."""
        begun = {job.job_id for job in page if has_own_records(job.steps)}
        if released := [job.job_id for job in page if job.returned and job.job_id not in begun]:
            records = await self._installation.projection.read(queries.jobs, released)
            begun.update(job_id for job_id, record in records.items() if record.wait and record.wait.named)
        return begun

    async def read_log(self) -> bool:
        """Check the sample. Returns False if it stopped at its limit."""
        installation, now = self._installation, wall_clock()
        if not (days := installation.days):
            return True
        read = installation.projection.read
        index = await read(last_enqueues, Instant(now - min(days, INDEXED_DAYS) * DAY))
        declared = [(definition.queue, definition.wire_name) for definition in self._app.registry]
        sampler = Sampler(installation.log, installation.topics.transitions, self._is_own)
        async with aclosing(sampler.jobs(self._queues, declared, index, now, days)) as parts:
            async for events in parts:
                states = await read(jobs.states, [event.job_id for event in events]) if events else {}
                for event in events:
                    # A waiting job is checked already, and a quarantined one did not fit the old code either.
                    state = states.get(event.job_id)
                    if state is None or (state.is_terminal and state is not JobState.QUARANTINED):
                        job = JobShape("log", event.queue, event.wire_name, None, at=format_instant(event.at))
                        await self._check(job, event.payload, keys=keys_of(event))
        if unseen := sorted(self._wire_names - {wire_name for _, wire_name in sampler.newest}):
            period = plural(days, "day")
            self._report.notes.append(f"Job types without a job in the log of {period}: {first_few(unseen)}.")
        if sampler.is_cut:
            self._report.notes.append(f"The rest of the log, after {sampler.records:,} events.")
        return not sampler.is_cut

    def _is_own(self, queue: QueueName | str, wire_name: str) -> bool:
        return queue in self._queues or wire_name in self._wire_names

    async def _check(
        self,
        job: JobShape,
        payload: JsonBytes,
        steps: Sequence[StepValue] = (),
        job_id: JobId | None = None,
        keys: dict[str, str] | None = None,
    ) -> None:
        report = self._report
        if not self._is_own(job.queue, job.wire_name):
            report.skip("Jobs and schedules in queues that the application does not declare", job.queue, job)
            if (job.queue, job.wire_name) not in self._of_others:
                report.add_unowned(job.queue, job.count, [job.wire_name])
            return
        if job.queue not in self._queues:
            report.skip("Whether a worker serves these queues, which have jobs of its types", job.queue, job)
        try:
            payload = await self._decrypt(job, payload, Place("payload", job.queue, job.wire_name))
            steps = [
                replace(
                    s, value=await self._decrypt(job, s.value, place_of_step(s, job.queue, job.wire_name))
                )
                for s in steps
            ]
        except DataKeyErased:
            report.skip("Jobs whose data key was erased, which no release can run", job.wire_name, job)
        except DataKeyMissing:
            report.skip("Jobs whose data key is missing, which wait with any release", job.wire_name, job)
        except Undecryptable:
            if job.schedule_id not in self._app.schedules:
                lacking = Misfit("the keys of the application cannot decrypt them")
                report.add(job, lacking if self._installation.codec.key else NO_ENCRYPTION)
                report.skip("The values of jobs that cannot be decrypted", job.wire_name, job)
        except ValueUnreadable:
            report.skip("Jobs whose large values cannot be read", job.wire_name, job)
        else:
            if keys is not None:
                self.keys.add(job, keys, payload)
            undos, values = Undos.of(steps), {step.name: step.value for step in steps}
            for name in undos.pending:
                undo = decode(RecordedUndo, values[ON_CANCEL + name])
                child = replace(job, queue=undo.queue, wire_name=undo.wire_name, has_begun=False)
                await self._check(child, undo.payload)
            if undos.cancellation is not None:  # its handler never runs again
                return
            replay, read = self._installation.replay, self._installation.projection.read
            if replay and job_id and job.wire_name in self._strict and (past := await read(job_past, job_id)):
                report.check(job, payload, steps, job_id, await replay(past))
            else:
                report.check(job, payload, steps)

    async def _decrypt(self, job: JobShape, text: JsonBytes, place: Place) -> JsonBytes:
        text = await self._installation.codec.load(text)
        if (envelope := Envelope.parse(text)) is None:
            return text
        job.is_encrypted = True
        return JsonBytes((await self._installation.codec.key_of(envelope)).decrypt(envelope, place))
