"""Which schedules end when workers declare theirs, and above all which stay."""

import random

import pytest
from tests.core import playing
from tests.core.stored import StoredPartition

from tidelog.core.decide import decide, fire_timers
from tidelog.core.decision import OutgoingReply
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command

SHOP = "app shop"


class Site:
    def __init__(self):
        self.partition = StoredPartition(0, 1)

    @property
    def schedules(self):
        return {name.partition("/")[2] for name in self.partition.state.schedules}

    def do(self, command):
        state = self.partition.state
        decision = decide(state, parse_command(command), state.now, (0,))
        self.partition.commit()
        return next(each.answer for each in decision.outputs if isinstance(each, OutgoingReply))

    def put(self, name, actor=SHOP, cron="0 3 * * *"):
        self.do(playing.put_schedule(f"q/{name}", cron, actor=actor))

    def declare(self, worker, *names, application=SHOP, rounds=1, **fields):
        command = {"type": "declare_schedules", "queue": "q", "worker_id": worker, "application": application}
        command |= {"schedules": [f"q/{name}" for name in names], **fields}
        for _ in range(rounds - 1):
            self.do(command)
            self.wait(10)
        return self.do(command)

    def wait(self, seconds):
        for _ in range(seconds):
            fire_timers(self.partition.state, Instant(self.partition.state.now + SECOND))
        self.partition.commit()

    def start(self, worker, *names, application=SHOP, **fields):
        for name in names:
            self.put(name, application)
        return self.declare(worker, *names, application=application, **fields)


@pytest.fixture
def site():
    site = Site()
    site.start("old", "nightly", "hourly")
    return site


@pytest.mark.parametrize("end", ["stop", "death", "silence"])
def test_a_schedule_ends_once_the_last_worker_that_declares_it_is_gone(site, end):
    site.start("new", "hourly", "renamed")
    for _ in range(20):
        site.declare("old", "nightly", "hourly")
        site.declare("new", "hourly", "renamed")
    assert site.schedules == {"nightly", "hourly", "renamed"}
    site.partition.restart()
    if end == "stop":
        site.declare("old", leaves=True)
    elif end == "death":
        site.do({"type": "expire_worker", "worker_id": "old"})
    else:
        site.declare("new", "hourly", "renamed", rounds=6)
        assert "nightly" in site.schedules
    site.declare("new", "hourly", "renamed", rounds=7)  # after the takeover, other workers may be missing
    assert site.schedules == {"hourly", "renamed"}


def test_a_rollback_has_the_schedules_of_the_old_code(site):
    site.start("new", "renamed")
    site.declare("old", leaves=True)
    site.declare("new", "renamed")
    site.start("old-again", "nightly", "hourly")
    site.declare("new", leaves=True)
    site.declare("old-again", "nightly", "hourly")
    assert site.schedules == {"nightly", "hourly"}


def test_a_canary_that_is_stopped_takes_only_its_own_schedule_along(site):
    site.start("canary", "hourly", "new")
    site.declare("canary", leaves=True)
    site.declare("old", "nightly", "hourly")
    assert site.schedules == {"nightly", "hourly"}


def test_an_application_without_workers_keeps_its_schedules(site):
    site.do({"type": "pause_schedule", "schedule_id": "q/nightly"})
    site.declare("old", leaves=True)
    fire_timers(site.partition.state, Instant(30 * 86_400 * SECOND))
    site.partition.commit()
    site.partition.restart()
    site.start("next-month", "nightly", "hourly")
    assert site.schedules == {"nightly", "hourly"}
    assert site.partition.state.schedules["q/nightly"].paused


def test_the_schedules_of_clients_and_of_other_applications_stay(site):
    site.put("customer-7", actor=None)
    site.put("hourly", actor=None)
    site.start("blog", "digest", "nightly", application="app blog")
    site.partition.restart()
    site.declare("old", "nightly", "hourly")
    site.declare("old", "nightly", "hourly", leaves=True)
    site.declare("blog", application="app blog", leaves=True)
    site.declare("new", rounds=20)
    assert site.schedules == {"customer-7", "hourly", "digest", "nightly"}


def test_an_application_that_is_renamed_takes_its_schedules_along(site):
    site.start("renamed", "nightly", "hourly", application="app store")
    site.declare("old", "nightly", "hourly")
    site.declare("old", "nightly", "hourly", leaves=True)
    site.declare("renamed", application="app store", leaves=True)
    site.start("next", "hourly", application="app store")
    assert site.schedules == {"hourly"}


def test_a_worker_that_stops_before_its_first_round_has_declared_its_schedules():
    site = Site()
    site.put("nightly")
    site.declare("short-lived", "nightly", leaves=True)
    assert site.declare("next").removed == ("q/nightly",)


def test_an_application_without_a_name_removes_only_the_schedules_of_its_job_types():
    site = Site()
    site.start("first", "nightly", application="app", job_types=["q/work"])
    site.declare("first", application="app", leaves=True)
    site.declare("unrelated", application="app", job_types=["q/other"], rounds=20)
    assert site.schedules == {"nightly"}
    site.declare("second", application="app", job_types=["q/work"])
    assert site.schedules == set()


def test_a_worker_that_was_taken_for_gone_learns_what_it_must_put_again(site):
    assert site.declare("new", "hourly", rounds=9).missing == ("q/hourly",)
    site.put("hourly")
    assert site.schedules == {"hourly"}
    assert site.declare("old", "nightly", "hourly").missing == ("q/nightly", "q/hourly")


def test_a_schedule_that_an_operator_has_removed_is_not_missing_even_after_a_takeover(site):
    for name in ("nightly", "hourly"):
        site.do(playing.remove_schedule(f"q/{name}"))
    site.partition.restart()
    assert site.declare("old", "nightly", "hourly").missing == ()


def test_a_paused_schedule_outlasts_a_time_in_which_no_worker_declares_it(site):
    site.do({"type": "pause_schedule", "schedule_id": "q/nightly"})
    site.declare("old", leaves=True)
    assert site.declare("other", rounds=20).others == 1
    site.start("restarted", "nightly", "hourly")
    assert site.partition.state.schedules["q/nightly"].paused


def test_a_schedule_that_nobody_declares_ends_once_it_is_resumed(site):
    site.do({"type": "pause_schedule", "schedule_id": "q/nightly"})
    site.declare("old", leaves=True)
    site.start("new", "hourly")
    site.do({"type": "resume_schedule", "schedule_id": "q/nightly"})
    assert site.schedules == {"hourly"}


@pytest.mark.parametrize("seed", range(30))
def test_once_the_live_workers_agree_their_definition_applies(seed):
    """Workers of two versions start, stop and die, some of them before their first declaration."""
    rng = random.Random(seed)  # noqa: S311
    site, live, versions = Site(), {}, ["0 3 * * *", "0 4 * * *"]

    def declare(worker):
        if site.declare(worker, "nightly").missing and rng.random() < 0.9:  # a reply may get lost
            site.put("nightly", cron=live[worker])

    def end(worker):
        del live[worker]
        if rng.random() < 0.5:
            site.declare(worker, "nightly", leaves=True)

    def start(worker):
        live[worker] = rng.choice(versions)
        site.put("nightly", cron=live[worker])

    start("first")
    declare("first")
    for number in range(30):
        action = rng.choice(["start", "start", "round", "round", "end", "takeover"])
        if action == "start":
            start(f"w{number}")
            if rng.random() < 0.8:
                declare(f"w{number}")
        elif action == "round":
            declare(rng.choice(list(live)))
        elif action == "end" and len(live) > 1:
            end(rng.choice(list(live)))
        elif action == "takeover":
            site.partition.restart()
    winner = rng.choice(list(live.values()))
    for worker in [each for each in live if live[each] != winner]:
        end(worker)
    for worker in list(live) * 30:
        site.wait(max(10 // len(live), 1) + 1)
        declare(worker)
    assert site.partition.state.schedules["q/nightly"].cron == winner
    assert not any(site.declare(worker, "nightly").missing for worker in live)


def test_during_a_deploy_an_old_worker_is_not_asked_to_undo_the_new_definition(site):
    site.put("hourly", cron="0 4 * * *")
    assert site.declare("new", "hourly").missing == ("q/hourly",)
    assert site.declare("old", "nightly", "hourly").missing == ()
    site.partition.restart()
    assert site.declare("old", "nightly", "hourly").missing == ("q/nightly",)


def test_after_an_aborted_renaming_the_old_application_takes_its_schedule_back_with_the_pause(site):
    site.do({"type": "pause_schedule", "schedule_id": "q/nightly"})
    site.start("renamed", "nightly", application="app store")
    assert site.declare("old", "nightly", "hourly").missing == ()
    site.declare("renamed", "nightly", application="app store", leaves=True)
    assert site.declare("old", "nightly", "hourly").missing == ("q/nightly",)
    site.put("nightly")
    assert site.declare("old", "nightly", "hourly").missing == ()
    fire_timers(site.partition.state, Instant(site.partition.state.now + 60 * SECOND))
    assert site.do({"type": "retire_application", "queue": "q", "application": "app store"}).schedules == ()
    assert site.partition.state.schedules["q/nightly"].paused


def test_no_worker_is_asked_to_undo_the_definition_of_an_operator(site):
    site.put("hourly", actor="ann", cron="0 4 * * *")
    assert site.declare("old", "nightly", "hourly").missing == ()


def test_retiring_an_application_removes_only_the_schedules_that_it_has_declared(site):
    site.put("customer-7", actor=None)
    site.start("blog", "digest", application="app blog")
    retire = {"type": "retire_application", "queue": "q", "application": SHOP}
    assert site.do(retire).may_run
    site.wait(75)
    assert site.do(retire).schedules == ("q/hourly", "q/nightly")
    assert site.schedules == {"customer-7", "digest"}
