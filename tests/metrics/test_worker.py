"""What a worker reports about its jobs."""

from prometheus_client import REGISTRY
from tests.metrics.test_engine import value
from tests.roles.worker.grants import granted
from tests.roles.worker.installation import SECONDS, running_installation

from tidelog import Retry, StrictContext
from tidelog.roles.worker.metrics import WorkerMetrics
from tidelog_events.identity import JobId
from tidelog_events.transitions import DeadLettered
from tidelog_projections.tables.statistics import OTHER


def test_run_times_are_right_within_a_bucket_up_to_hours() -> None:
    metrics = WorkerMetrics(slots=1)
    for seconds in (*[0.003] * 95, *[3 * 3_600.0] * 5):
        job = granted(JobId("timed/job"), 1)
        metrics.begin(job)
        metrics.end(job, None, seconds)
    buckets = {
        float(sample.labels["le"]): sample.value
        for family in REGISTRY.collect()
        for sample in family.samples
        if sample.name == "tidelog_job_run_seconds_bucket" and sample.labels["queue"] == "timed"
    }
    assert min(limit for limit, count in buckets.items() if count >= 50) == 0.005
    assert min(limit for limit, count in buckets.items() if count >= 99) == 21_600


async def test_attempts_are_counted_and_failures_by_their_exception() -> None:
    running = []

    def fail() -> None:
        running.append(value("worker_running_jobs"))
        raise KeyError

    def fail_oddly() -> None:
        raise type("Störung", (Exception,), {})

    async with running_installation() as installation:
        installation.job(fail, queue="counted")
        installation.job(fail_oddly, queue="counted")
        async with installation.running_worker(metrics=WorkerMetrics(slots=7)):
            for name, attempts in (("fail", 3), ("fail_oddly", 1)):
                job_id = await installation.client.enqueue(
                    name, queue="counted", retry=Retry(attempts, delays=[0])
                )
                await installation.until(job_id, DeadLettered)

    labels = {"queue": "counted", "wire_name": "fail"}
    assert (running, value("worker_running_jobs"), value("worker_slots")) == ([1, 1, 1], 0, 7)
    assert value("job_run_seconds_count", **labels) == 3
    assert 0 < value("job_run_seconds_sum", **labels) < SECONDS
    assert value("job_failures_total", **labels, error_type="KeyError", final="no") == 2
    assert value("job_failures_total", **labels, error_type="KeyError", final="yes") == 1
    labels["wire_name"] = "fail_oddly"
    assert value("job_failures_total", **labels, error_type=OTHER, final="yes") == 1
    started = {"messaging_system": "tidelog", "messaging_operation_name": "process"}
    started["messaging_destination_name"] = "counted"
    assert REGISTRY.get_sample_value("messaging_client_consumed_messages_total", started) == 4


async def test_failed_tries_of_steps_are_counted_apart_from_attempts() -> None:
    def ship() -> None:
        raise ConnectionError("the warehouse is offline")

    async def order(ctx: StrictContext) -> None:
        await ctx.step("ship", ship)

    async with running_installation() as installation:
        installation.job(order, queue="stepped")
        async with installation.running_worker(metrics=WorkerMetrics(slots=1)):
            job_id = await installation.client.enqueue("order", queue="stepped", retry=Retry(3, delays=[0]))
            await installation.until(job_id, DeadLettered)

    labels = {"queue": "stepped", "wire_name": "order"}
    tries = [
        value("step_failures_total", **labels, error_type="ConnectionError", final=f) for f in ("no", "yes")
    ]
    assert tries == [2, 1]
    assert value("job_failures_total", **labels, error_type="tidelog.StepFailed", final="yes") == 1
    assert not value("job_failures_total", **labels, error_type="ConnectionError", final="no")
