"""`Harness`: runs an application on virtual time, in memory (docs/how-to/testing.md)."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from functools import wraps
from inspect import iscoroutinefunction
from math import inf
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, Self, TypeVar, cast, overload

from pydantic import ValidationError
from pydantic_settings import BaseSettings

from tidelog.app import App, known_settings
from tidelog.client.building.checking import check_job_id, check_time
from tidelog.client.building.ids import ids_from, push_source, remove_source
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.sending.encoding import encrypted_schedule, stored_jobs
from tidelog.client.sync import ForJedi
from tidelog.core.state.retention import Retention
from tidelog.log.topics import DEFAULT_PARTITIONS
from tidelog.outbox import recorders
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.settings import RetentionTime, Settings, settings_with_store
from tidelog.testing.announcement import announce, check_producer
from tidelog.testing.assertions import Assertions, without_waiting
from tidelog.testing.engine import Ledger
from tidelog.testing.failures import HarnessError, Raised
from tidelog.testing.observers import ObserverFailure
from tidelog.testing.simulation import Simulation
from tidelog.testing.topics import SinkRecord, VirtualTopics
from tidelog.util.transactions import follow
from tidelog.values.codec import ValueCodec
from tidelog.values.data_keys import MemoryDataKeys
from tidelog.values.large import LargeValues
from tidelog.values.stores import MemoryValues
from tidelog_events.codec import encode_command
from tidelog_events.identity import actor_of, queue_name
from tidelog_events.instants import from_datetime, from_seconds, later, to_datetime
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.spellings import in_seconds, parse_state
from tidelog_events.states import JobState
from tidelog_events.transitions import JobTransition, Transition
from tidelog_events.wire import plain

START: Final = datetime(2026, 1, 1, tzinfo=UTC)

P = ParamSpec("P")
T = TypeVar("T")


@overload
def _of_client(method: ForJedi) -> ForJedi: ...
@overload
def _of_client(method: Callable[Concatenate[Client, P], T]) -> Callable[Concatenate[Harness, P], T]: ...
def _of_client(method: Any) -> Any:
    """Turn a method of the client into one of the harness. An async one works even if that is not open."""

    def call(self: Harness, /, *args: Any, **kwargs: Any) -> Any:
        return method(self.client, *args, **kwargs)

    async def call_async(self: Harness, /, *args: Any, **kwargs: Any) -> Any:
        with ids_from(self._simulation.ids):
            return await method(self.client, *args, **kwargs)

    return wraps(method)(call_async if iscoroutinefunction(method) else call)


class Harness(Assertions):
    """Runs an application on virtual time, in memory.

    It uses the code of engines and workers, without a log, a database or a clock. Without `eager`, jobs only
    run when the test calls `run_due`, `advance` or `run_until_idle`. Retries, timeouts and delays happen at
    their own time. The same test always writes the same log, with the same ids.

    While the harness is open (`async with Harness(app) as h`), `app.client()` returns `h.client`, and
    `app.sync_client()` uses it.

    It has the methods of `Client`, except for `why` and `what_if`, which need a real installation. Its
    `jobs` and `schedules` are simpler; use `h.client` for the originals. `pause`, `resume`, `limit`,
    `limit_keys` and `limit_rate` are short names for the methods that control a queue.

    With encryption, data keys are kept in memory. `job`, `jobs`, `history` and `transitions` show envelopes,
    which differ between runs. The assertions and `client` decrypt. If the settings name a store of large
    values, the harness keeps these values in memory instead.

    Example:
        ```python
        async with Harness(app) as h:
            job_id = await h.enqueue(add.job(2, 3), delay=3600)
            await h.advance(3600)  # an hour passes at once
            assert h.job(job_id).output_value == 5
        ```

    How handlers run:
        * Async handlers run on the test's event loop. In handlers, `asyncio.sleep`, `asyncio.timeout` and
          `loop.call_later` use virtual time; in the test itself they do not.
        * While a handler waits for anything else, such as a socket or a thread, virtual time stops. After
          `patience` seconds of real time it continues without the handler, and logs a warning.
        * Plain functions run in threads, one at a time. `time.sleep` is real there;
          `ctx.cancelled.wait_blocking` uses virtual time.
        * Observers get each event at its own time, in the order of its partition. Retries use virtual time.
        * `datetime.now` and `time.time` are real. Pass a clock to code that needs the time, or use
          `harness.now`.

    Args:
        app: the application. Of its settings, only `TIDELOG_REMEMBER` and those of large values are read.
        producers: other applications that enqueue its jobs. Their clients and the outbox use this harness,
            with their own job types, enqueue hooks and encryption. Nothing else of theirs runs. If one
            enqueues a job that `app` would never get, `run_due` and its like raise `HarnessError`.
        start: the initial time, with a time zone. 2026-01-01T00:00:00Z by default.
        partitions: the number of partitions, as in `TIDELOG_PARTITIONS`.
        worker: queues, concurrency and leases of the worker. By default it serves the queues of the declared
            jobs. It ignores `quarantine_after`, and quarantines a job without a handler at once.
        state: the `ctx.state` of handlers, instead of what the lifespan of the application yields. The
            lifespan is entered when jobs may run for the first time.
        raise_failures: raise a handler's exception in the test, from the call that ran the handler. If an
            attempt failed without one, for example after a timeout, raise `AttemptFailed`. Exceptions that
            are not an `Exception` (`KeyboardInterrupt`, `pytest.fail`) are always raised.
        patience: seconds of real time that a handler may wait for something real.
        schedules: create the schedules that the application declares.
        outbox: record the jobs of `tidelog.outbox.enqueue` instead of running its SQL. With Django and
            SQLAlchemy, on any database, a job exists once its transaction has committed, and never after a
            rollback. With psycopg and asyncpg it exists at once.
        replay: start each handler with a `StrictContext` again after every step, once no other step or
            timeout is running. If it then asks for other steps, or passes other arguments, the test gets an
            `InvalidStep`, as for any other broken rule.
        eager: call `run_due` after each enqueue and each other command of a client. No time passes, so
            delayed jobs and retries wait for `advance`. A `SyncHarness` also does so when a job of the outbox
            is committed by code without an event loop.
        retention: the settings that say how long ended jobs and their ids are kept, such as `app.settings`
            or `Settings(retention_succeeded="1h")`. Without them, the default times apply.
        message_delay: the seconds that a follow-up, a call or the end of a parent takes to reach a queue in
            another partition. It arrives earlier if a later command must not overtake it.

    Raises:
        ValueError: a number is out of range, or `start` has no time zone.
        SettingsError: `TIDELOG_REMEMBER` is wrong.
    """

    def __init__(
        self,
        app: App,
        *producers: App,
        start: datetime = START,
        partitions: int = DEFAULT_PARTITIONS,
        worker: WorkerSettings | None = None,
        state: object = None,
        raise_failures: bool = False,
        patience: float | timedelta = 5.0,
        schedules: bool = True,
        outbox: bool = False,
        replay: bool = False,
        eager: bool = False,
        retention: Settings | None = None,
        message_delay: float | timedelta = 0.0,
    ) -> None:
        for each in (app, *producers):
            if not hasattr(each, "registry"):
                raise TypeError(f"app is {each!r}; import your App and pass the object itself")
        if worker and not hasattr(worker, "policy"):
            raise TypeError(f"worker is {worker!r}; write WorkerSettings(concurrency=…)")
        if retention is not None and not isinstance(retention, Settings):
            raise TypeError(f'retention is {retention!r}; write Settings(retention_succeeded="1h")')
        patience = in_seconds(patience)
        if partitions < 1:
            raise ValueError(f"partitions is {partitions}; it must be 1 or more")
        if not patience > 0:
            raise ValueError(f"patience is {patience}; it must be more than 0 seconds")
        message_delay = in_seconds(message_delay)
        if not 0 <= message_delay < inf:
            raise ValueError(f"message_delay is {message_delay}; it must be finite, and 0 seconds or more")
        self._app = app
        self._stored = {}
        self._data_keys = MemoryDataKeys()
        self._codec = self._codec_of(app)
        self._simulation = Simulation(
            app.registry,
            app.observers,
            start=check_time("start", start),
            partitions=partitions,
            retention=_default_retention(app) if retention is None else retention.retention,
            message_delay=from_seconds(message_delay),
            settings=worker or WorkerSettings(),
            lifespan=lambda: app.lifespan(app) if state is None else nullcontext(state),
            raise_failures=raise_failures,
            patience=patience,
            codec=self._codec,
            replay=replay,
            eager=eager,
        )
        self._clients = {
            each: self._simulation.new_client(each.registry.catalog, self._codec_of(each))
            for each in producers
        } | {app: self._simulation.client}
        self._served = None
        if producers:
            self._served = set((worker or WorkerSettings()).policy(app.registry.queues).queues)
        self.enqueue_hooks = app.registry.catalog.enqueue_hooks
        self._topics = VirtualTopics(app.registry, self._simulation.engine, self._simulation.client)
        self._has_outbox = outbox
        for each in producers:
            check_producer(each, app)
        announce(self._simulation.engine, app, worker)
        if schedules:
            self._put_schedules()
        self._replaced_clients: dict[App, Client | None] = {}
        self._is_open = False

    def _codec_of(self, app: App) -> ValueCodec:
        settings = settings_with_store(known_settings(app))
        large = None if settings is None else LargeValues(settings, MemoryValues(self._stored))
        return ValueCodec(self._data_keys, app.encryption, large)

    # Opening and closing

    def open(self) -> Self:
        """Open the harness without `async with`, for synchronous fixtures."""
        if not self._is_open:
            self._is_open = True
            push_source(self._simulation.ids)
            if self._has_outbox:
                recorders.append(self._record)
            self._replaced_clients = {app: app.override_client(own) for app, own in self._clients.items()}
        return self

    def close(self) -> None:
        """Close the harness without `async with`. Cancels running handlers and does not wait for them."""
        self._restore_client()
        self._simulation.close()

    async def __aenter__(self) -> Self:
        self.open()
        if self._simulation.is_eager:  # other threads must find the event loop before their first enqueue
            self._simulation.test_loop = asyncio.get_running_loop()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._restore_client()
        await self._simulation.aclose()

    def _restore_client(self) -> None:
        if self._is_open:
            self._is_open = False
            remove_source(self._simulation.ids)
            if self._has_outbox:
                recorders.remove(self._record)
            for app, client in self._replaced_clients.items():
                app.override_client(client)

    def _record(self, connection: object, job: NewJob) -> None:
        [job] = without_waiting(stored_jobs(self._codec, [job]))
        transaction = follow(connection)
        self._simulation.engine.outbox.append(
            (transaction, encode_command(job.sent_command()), job.bare is None)
        )
        if self._simulation.eager_outbox is not None:
            self._simulation.eager_outbox.add(transaction)

    @property
    def _ledger(self) -> Ledger:
        return self._simulation.engine.current_ledger()

    # Time

    @property
    def now(self) -> datetime:
        """Virtual time, in UTC."""
        return to_datetime(self._simulation.engine.now)

    async def run_due(self) -> int:
        """Run all jobs that are due now, and those that become due because of them.

        Example:
            ```python
            async with Harness(app) as h:
                await h.enqueue(add.job(2, 3))
                await h.enqueue(add.job(4, 5), delay=60)  # not due yet
                assert await h.run_due() == 1
            ```

        Returns:
            How many attempts ended.
        """
        return await self._count_attempts(self._simulation.run_due())

    async def advance(self, seconds: float | timedelta) -> int:
        """Let time pass. Everything that is due meanwhile happens at its own time, in order.

        Returns:
            How many attempts ended.

        Raises:
            ValueError: the time is negative or infinite.
        """
        span = _finite_seconds(seconds)
        if not span >= 0:
            raise ValueError(f"time cannot go back: advance({seconds!r})")
        return await self._count_attempts(
            self._simulation.advance(lambda: later(self._simulation.engine.now, from_seconds(span)))
        )

    async def advance_to(self, moment: datetime) -> int:
        """Let time pass up to `moment`, as `advance` does.

        Raises:
            ValueError: `moment` is in the past or has no time zone.
        """
        until = from_datetime(moment)
        if until < self._simulation.engine.now:
            raise ValueError(f"time cannot go back from {self.now.isoformat()} to {moment.isoformat()}")
        return await self._count_attempts(self._simulation.advance(lambda: until))

    async def run_until_idle(self, max_seconds: float | timedelta = 86_400.0) -> int:
        """Let time pass until no job is left to run, including delayed jobs and retries.

        Future ticks of schedules do not count, since there is always another one.

        Returns:
            How many attempts ended.

        Raises:
            HarnessError: jobs are still left after `max_seconds`. The message names them.
        """
        return await self._count_attempts(self._simulation.run_until_idle(_finite_seconds(max_seconds)))

    async def _count_attempts(self, time_passes: Coroutine[Any, Any, None]) -> int:
        before = self._simulation.attempts
        await time_passes
        self._check_deliverable()
        return self._simulation.attempts - before

    def _check_deliverable(self) -> None:
        """Raise if a job waits in vain. One whose type only a producer knows is meant for a third service."""
        if self._served is None:
            return
        handled = {definition.wire_name for definition in self._app.registry}
        declared = {name for app in self._clients for name in app.registry.catalog.job_types}
        for job in self._ledger.jobs():
            if job.state is not JobState.SCHEDULED or job.queue in self._served:
                continue
            if job.wire_name in handled or job.wire_name not in declared:
                raise HarnessError(
                    f"{job.job_id} of the type {job.wire_name!r} would never run, because no worker serves "
                    f"its queue. Check its name, and pass its declaration in the producer's App(job_types=…)."
                )

    # Commands

    @property
    def client(self) -> Client:
        """The client that `app.client()` returns while the harness is open.

        In a test, `wait` lets virtual time pass until the job has ended, for at most its `timeout`. In a
        handler, it waits until the test lets time pass.
        """
        return self._simulation.client

    enqueue = _of_client(Client.enqueue)
    send = _of_client(Client.send)
    send_many = _of_client(Client.send_many)
    enqueue_many = _of_client(Client.enqueue_many)
    batch = _of_client(Client.batch)
    continue_batch = _of_client(Client.continue_batch)
    members = _of_client(Client.members)
    close_batch = _of_client(Client.close_batch)
    cancel = _of_client(Client.cancel)
    requeue = _of_client(Client.requeue)
    rerun = _of_client(Client.rerun)
    revive = _of_client(Client.revive)
    pause_job = _of_client(Client.pause_job)
    resume_job = _of_client(Client.resume_job)
    reschedule = _of_client(Client.reschedule)
    skip = _of_client(Client.skip)
    purge = _of_client(Client.purge)
    erase = _of_client(Client.erase)
    signal = _of_client(Client.signal)
    signal_job = _of_client(Client.signal_job)
    pause_queue = pause = _of_client(Client.pause_queue)
    resume_queue = resume = _of_client(Client.resume_queue)
    set_concurrency_limit = limit = _of_client(Client.set_concurrency_limit)
    set_key_limit = limit_keys = _of_client(Client.set_key_limit)
    set_rate_limit = limit_rate = _of_client(Client.set_rate_limit)
    set_fairness = _of_client(Client.set_fairness)
    reset_limits = _of_client(Client.reset_limits)
    pause_key = _of_client(Client.pause_key)
    resume_key = _of_client(Client.resume_key)
    set_key = _of_client(Client.set_key)
    remove_tenant = _of_client(Client.remove_tenant)
    execute = _of_client(Client.execute)
    execute_enqueues = _of_client(Client.execute_enqueues)
    put_schedule = _of_client(Client.put_schedule)
    remove_schedule = _of_client(Client.remove_schedule)
    pause_schedule = _of_client(Client.pause_schedule)
    resume_schedule = _of_client(Client.resume_schedule)
    trigger_schedule = _of_client(Client.trigger_schedule)
    get = _of_client(Client.get)
    steps = _of_client(Client.steps)
    wait = _of_client(Client.wait)
    follow = _of_client(Client.follow)
    timeline = _of_client(Client.timeline)
    past_jobs = _of_client(Client.past_jobs)
    key_usage = _of_client(Client.key_usage)
    schedule = _of_client(Client.schedule)
    start_workflow = _of_client(Client.start_workflow)
    workflow = _of_client(Client.workflow)
    cancel_workflow = _of_client(Client.cancel_workflow)
    repair_workflow = _of_client(Client.repair_workflow)
    if TYPE_CHECKING:  # a `ParamSpec` would keep only the first of their overloads
        call, result = cast("Client", None).call, cast("Client", None).result
    else:
        call = _of_client(Client.call)
        result = _of_client(Client.result)

    # Sources and sinks

    async def produce(
        self,
        topic: str,
        value: object,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
    ) -> list[str]:
        """Add a record to the topic of a `Source`, which enqueues it at once, whatever its `max_waiting`.

        Args:
            topic: its name.
            value: bytes or a string as they are, None for a tombstone, and anything else as JSON.
            key: the key of the record.
            headers: its headers.

        Returns:
            The id of the job, for each job type that has this source.

        Raises:
            HarnessError: no job type has it.
        """
        with ids_from(self._simulation.ids):
            return await self._topics.produce(topic, value, key, headers or {})

    def written(self, topic: str) -> list[SinkRecord]:
        """The records of a `Sink` or of a dead-letter topic so far, in order.

        Each is a tuple of `key`, `value` and `job_id`, and also has the `headers` and the `time` of an
        `OutputRecord`.

        Raises:
            HarnessError: no job type has this sink.
            Exception: what the sink's functions raise.
        """
        return self._topics.written(topic)

    def _put_schedules(self) -> None:
        for schedule in self._app.schedules:
            command_id = self._simulation.ids.new_id()
            command = schedule.command(actor=actor_of(self._app.name), command_id=command_id)
            command = encrypted_schedule(self._codec, command, has_secrets=schedule.has_secrets)
            self._simulation.engine.decide(encode_command(command))
            if self._ledger.schedule(schedule.schedule_id) is None:
                raise HarnessError(f"The engine rejected {schedule!r}.")

    # State

    def job(self, job_id: str) -> JobRecord | None:
        """Return the current record of a job, or None if the job does not exist or was purged.

        Example:
            ```python
            async with Harness(app) as h:
                job_id = await h.enqueue(add.job(2, 3))
                assert h.job(job_id).state == "Scheduled"
            ```
        """
        job = self._ledger.job(check_job_id(job_id))
        return job and self._loaded(job)

    def jobs(
        self, *, state: JobState | str | None = None, wire_name: str | None = None, queue: str | None = None
    ) -> list[JobRecord]:
        """All jobs that match and are not purged, in the order in which they were enqueued."""
        wanted = None if state is None else parse_state(state)
        found = [
            job
            for job in self._ledger.jobs()
            if wanted in (None, job.state)
            and wire_name in (None, job.wire_name)
            and queue in (None, job.queue)
        ]
        return list(map(self._loaded, found)) if self._stored else found

    def schedules(self, queue: str | None = None) -> list[ScheduleView]:
        """The schedules of one queue or of all, ordered by id."""
        return self._ledger.schedules(None if queue is None else queue_name(queue))

    def history(self, job_id: str) -> list[JobTransition]:
        """The transitions of a job, even of a purged one: `[event.TYPE for event in h.history(job_id)]`."""
        return self._ledger.history(check_job_id(job_id))

    def transitions(self) -> list[Transition]:
        """All events in the log, in order."""
        return [plain(self._loaded(event)) for event in self._ledger.events]

    def script(self) -> list[bytes]:
        """All commands so far, as input for `tidelog replay --partitions N`. Add it to bug reports."""
        return self._simulation.engine.script()

    @property
    def failures(self) -> list[Raised]:
        """The attempts that failed so far, with their exceptions."""
        return list(self._simulation.raised)

    @property
    def observer_failures(self) -> list[ObserverFailure]:
        """The deliveries to observers that failed so far."""
        return list(self._simulation.observer_failures)


def _finite_seconds(span: float | timedelta) -> float:
    seconds = in_seconds(span)
    if seconds == inf:
        raise ValueError("the time must be finite")
    return seconds


class _RememberOnly(BaseSettings):
    """Tests often run where other settings are wrong, such as the path of a certificate."""

    model_config = Settings.model_config

    remember: RetentionTime = Settings.model_fields["remember"].default

    @classmethod
    def settings_customise_sources(cls, *arguments: Any, **sources: Any) -> Any:
        return Settings.settings_customise_sources(*arguments, **sources)


def _default_retention(app: App) -> Retention:
    """The default times, with `TIDELOG_REMEMBER` of the application. Raises `SettingsError`."""
    try:
        remember = (known_settings(app) or _RememberOnly()).remember
    except ValidationError:
        remember = Settings().remember  # raises the error that names the variable
    return Retention(remember=from_seconds(remember))
