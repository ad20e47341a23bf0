"""The driver beside an engine that is far behind or away, while the log takes its commands."""

import logging
from functools import partial

import pytest
from msgspec.structs import replace
from tests.roles.worker.simulation import PARTITIONS, Simulation, granting, key_of

from tidelog.roles.worker.driver_port import (
    Answered,
    Appended,
    Began,
    Extend,
    LogChanged,
    Progressed,
    SendFailed,
    Unconfirmed,
)
from tidelog_events.commands import Heartbeat
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND
from tidelog_events.replies import Hello
from tidelog_events.specs import Progress

PARTITION = partition_of("q", PARTITIONS)


def grant(sim, claim):
    job = sim.job("a")
    reply = replace(granting(claim, job).answer, partition=PARTITION)
    sim.step(Answered(reply))
    return job


def running():
    sim = Simulation()
    job = grant(sim, sim.claim())
    sim.step(Began(key_of(job), None))
    return sim, job


def wait(sim, seconds, confirm=Appended):
    """Let time pass while no engine answers. `confirm` returns what the log says about a command."""
    sent, actions = [], []
    for _ in range(round(seconds * 2)):
        sim.advance(0.5)
        while sim.sent or sim.actions:
            sent += sim.sent
            actions += sim.actions
            sim.step(*(confirm((each.command_id,), each.is_durable) for each in sim.sent))
    sim.sent, sim.actions = sent, actions


def test_a_job_keeps_its_lease_for_an_hour_with_few_heartbeats():
    sim, job = running()
    wait(sim, 3_600)
    assert not sim.stopped
    assert len(sim.heartbeats) <= 1.5 * 3_600 / 20, "one in 20 s is usual"
    assert sim.actions[-1].lease_expiry > (3_600 - 30) * SECOND, "the grant's is 0"
    sim.end(job)
    assert sim.reported == [("q/a", "Success")]


def test_nothing_waits_for_the_disk_while_the_engine_answers():
    sim, job = running()
    sent = []
    for _ in range(600):
        sim.advance(1)
        sent += sim.sent
        sim.renew_all()
    sim.end(job)
    assert sum(type(each.command) is Heartbeat for each in sent) == 600 / 20
    assert not any(each.is_durable for each in (*sent, *sim.sent))


@pytest.mark.parametrize("lag", [5, 15, 25, 45, 59, 61, 200])
@pytest.mark.parametrize("has_progress", [False, True])
def test_a_job_keeps_its_lease_beside_an_engine_that_stays_behind(lag, has_progress):
    sim, job = running()
    in_log = []

    def append_sent():
        while sim.sent:
            in_log.extend((sim.now, heartbeat) for heartbeat in sim.heartbeats)
            sim.step(*(Appended((each.command_id,), each.is_durable) for each in sim.sent))

    while sim.now < 1_000 + 600:
        if has_progress:
            sim.step(Progressed(key_of(job), partial(Progress, done=1)))
            append_sent()
        while in_log and in_log[0][0] <= sim.now - lag:
            sim.renew(in_log.pop(0)[1])
            append_sent()
        sim.advance(0.5)
        append_sent()
    sim.end(job)
    assert sim.reported == [("q/a", "Success")]


@pytest.mark.parametrize(
    "confirm",
    [
        pytest.param(lambda ids, _: SendFailed(ids), id="refused"),
        pytest.param(lambda ids, _: Unconfirmed(ids), id="unconfirmed"),
        pytest.param(lambda ids, _: Appended(ids, is_durable=False), id="not durable"),
    ],
)
def test_only_a_durable_append_renews_a_lease(confirm):
    sim, job = running()
    wait(sim, 59.5, confirm)
    assert not sim.stopped
    wait(sim, 0.5, confirm)
    assert sim.stopped == [(key_of(job), "LEASE_LOST")]


def test_a_confirmation_that_comes_after_the_end_of_the_lease_renews_nothing():
    sim, job = running()
    sim.advance(59)
    last = sim.heartbeats[-1]
    sim.now += 1
    sim.step(Appended((last.command_id,), is_durable=True))
    assert sim.stopped == [(key_of(job), "LEASE_LOST")]


def test_a_takeover_keeps_the_leases_that_only_the_log_has_renewed():
    sim, _ = running()
    wait(sim, 120)
    sim.step(Answered(Hello(partition=PARTITION)))
    wait(sim, 120)
    assert not sim.stopped
    assert any(isinstance(action, Extend) for action in sim.actions)


@pytest.mark.parametrize(
    ("taken_over", "is_lost"), [(None, True), (PARTITION, False), ((PARTITION + 1) % PARTITIONS, True)]
)
def test_after_a_rejected_heartbeat_the_log_renews_nothing_until_a_takeover(taken_over, is_lost):
    sim, job = running()
    wait(sim, 21)
    sim.reject(sim.heartbeats[0])
    if taken_over is not None:
        sim.step(Answered(Hello(partition=taken_over)))
    wait(sim, 60, lambda ids, _: Appended(ids, is_durable=True))
    assert sim.stopped == [(key_of(job), "LEASE_LOST")] * is_lost


@pytest.mark.parametrize("answer", ["not renewed", "invalid", "cancel requested"])
def test_the_answer_to_an_old_heartbeat_still_stops_the_handler(answer):
    sim, job = running()
    wait(sim, 600)
    first = sim.heartbeats[0]
    if answer == "invalid":
        sim.reject(first)
    elif answer == "not renewed":
        sim.renew(first, lost=["q/a"])
    else:
        sim.renew(first, cancel_requested=["q/a"])
    assert sim.stopped == [(key_of(job), "CANCELLED" if answer == "cancel requested" else "LEASE_LOST")]


@pytest.mark.parametrize("is_log_up", [True, False])
def test_a_report_is_called_lost_only_if_the_log_lacks_it(caplog, is_log_up):
    sim, job = running()
    sim.end(job)
    wait(sim, 600, Appended if is_log_up else lambda ids, _: SendFailed(ids))
    (message,) = caplog.records
    if is_log_up:
        assert len(sim.reports) <= 6
        assert (message.levelno, "waits in the log" in message.message) == (logging.WARNING, True)
    else:
        assert (message.levelno, "may run again" in message.message) == (logging.ERROR, True)
    assert sim.driver.is_idle


@pytest.mark.parametrize("lag", [58, 100, 3_600])
def test_a_job_that_is_granted_too_late_is_released_uncharged(lag):
    sim = Simulation()
    claim = sim.claim()
    wait(sim, lag)
    grant(sim, claim)
    assert not sim.started
    assert sim.reported == [("q/a", "Returned")]


def test_a_job_that_is_granted_late_in_its_lease_keeps_it():
    sim = Simulation()
    claim = sim.claim()
    wait(sim, 56)
    grant(sim, claim)
    assert sim.started
    sim.step(*(Appended((each.command_id,), each.is_durable) for each in sim.sent))
    wait(sim, 120)
    assert not sim.stopped


@pytest.mark.parametrize("is_renewed", [True, False])
@pytest.mark.parametrize("news", ["hello", "log"])
def test_a_lease_is_checked_at_once_after_a_failover(news, is_renewed):
    sim, job = running()
    sim.advance(1)
    sim.step(Answered(Hello(partition=PARTITION)) if news == "hello" else LogChanged())
    [heartbeat] = sim.heartbeats
    sim.renew(heartbeat, lost=[] if is_renewed else [job.job_id])
    assert bool(sim.stopped) != is_renewed
    sim.advance(15)
    assert not sim.heartbeats


def test_a_takeover_of_another_partition_causes_no_heartbeat():
    sim, _ = running()
    sim.step(Answered(Hello(partition=(PARTITION + 1) % PARTITIONS)))
    assert not sim.heartbeats
