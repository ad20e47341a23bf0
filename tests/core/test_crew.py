"""Which jobs a worker leaves to the others: those without a handler here, and those that it only fails."""

import random
from collections import Counter
from itertools import count

import pytest
from tests.core import playing
from tests.core.playing import Script

SETTINGS = {
    "plain": [],
    "fair": [{"type": "set_fairness", "queue": "q", "fair": True}],
    "key_limit": [{"type": "set_key_limit", "queue": "q", "limit": 2}],
    "both": [
        {"type": "set_fairness", "queue": "q", "fair": True},
        {"type": "set_key_limit", "queue": "q", "limit": 2},
    ],
}


class Site:
    """One queue. A worker that has declared its handlers has its own name as its `policies_id`."""

    def __init__(self, settings=()):
        self.script, self.now, self._ids = Script(), 0, count()
        self.attempts = Counter()
        for command in settings:
            assert self.do(command).reply["result"] == "Ok"

    def do(self, command):
        return self.script.do(self.now, {"command_id": f"c{next(self._ids)}", **command})

    def declare(self, worker, *job_types):
        self.do({"type": "declare_handlers", "policies_id": worker, "job_types": list(job_types)})
        self.claim(worker, watch=True)

    def enqueue(self, job_type, number=1, **fields):
        ids = [f"q/{job_type}{next(self._ids)}" for _ in range(number)]
        for job_id in ids:
            assert self.do(playing.enqueue(job_id, wire_name=job_type, **fields)).reply["result"] == "Ok"
        return ids

    def claim(self, worker, most=1, **fields):
        fields = {"max_jobs": most, "lease_seconds": 10_000, "policies": {}, "policies_id": worker, **fields}
        granted = self.do(playing.claim("q", worker, **fields)).granted
        self.attempts.update(granted)
        return granted

    def end(self, worker, outcome, job_ids):
        return self.do(playing.report(worker, *(outcome(each, self.attempts[each]) for each in job_ids)))

    def break_worker(self, worker):
        self.end(worker, playing.failure, self.claim(worker, 10))


@pytest.fixture
def teams():
    site = Site()
    site.declare("exports", "export")
    site.declare("search", "reindex")
    return site


def test_a_worker_leaves_a_job_to_the_one_with_its_handler(teams):
    exports, reindexes = teams.enqueue("export", 3), teams.enqueue("reindex", 2)
    assert teams.claim("search", 10) == reindexes
    assert "more_due" not in teams.do(playing.claim("q", "search", policies_id="search")).reply
    assert teams.claim("exports", 10) == exports


def test_a_parked_claim_gets_only_its_own_jobs(teams):
    teams.claim("search", wait_seconds=30)
    assert teams.do(playing.enqueue("q/a", wire_name="export")).steps == ["enqueued q/a"]
    assert teams.do(playing.enqueue("q/b", wire_name="reindex")).steps == ["enqueued q/b", "leased q/b"]


def test_any_worker_gets_a_job_for_which_no_live_one_has_a_handler(teams):
    orphans = teams.enqueue("unknown")
    assert teams.claim("search") == orphans


@pytest.mark.parametrize("end", ["withdraw_claims", "expire_worker", "silence"])
def test_a_worker_that_is_gone_no_longer_reserves_its_jobs(teams, end):
    exports = teams.enqueue("export")
    teams.now = 59
    assert teams.claim("search") == []
    if end == "silence":
        teams.now = 61
    else:
        teams.do({"type": end, "worker_id": "exports"})
    assert teams.claim("search") == exports


def test_a_worker_that_only_renews_its_leases_or_has_a_parked_claim_is_alive(teams):
    teams.declare("mail", "send")
    teams.claim("mail", wait_seconds=200)
    running, _ = teams.enqueue("export", 2)
    assert teams.claim("exports") == [running]
    teams.now = 50
    teams.do(playing.heartbeat("exports", playing.lease(running)))
    teams.now = 100
    assert teams.claim("search") == []
    teams.claim("mail")
    teams.enqueue("send")
    assert teams.claim("search") == []


def test_a_worker_that_declares_nothing_gets_every_job_and_may_have_any_handler(teams):
    teams.claim("go", watch=True)
    jobs = teams.enqueue("unknown") + teams.enqueue("export")
    assert teams.claim("search") == []
    assert teams.claim("go", 10) == jobs


@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize("seed", range(10))
def test_each_worker_gets_the_first_job_that_it_may_get(settings, seed):
    """The model chooses among all waiting jobs by the rules of the contract, without any index."""
    rng = random.Random(seed)  # noqa: S311
    site = Site(SETTINGS[settings])
    handlers = {"a": {"x"}, "b": {"y"}, "c": {"x", "z"}}
    for worker, job_types in handlers.items():
        site.declare(worker, *job_types)
    waiting, leased, turns = {}, {}, {}

    def expected(worker):
        running = Counter(key for _, key in leased.values())
        allowed = [job for job, (kind, _) in waiting.items() if kind in handlers[worker]]
        if settings in ("key_limit", "both"):
            allowed = [job for job in allowed if running[waiting[job][1]] < 2]
        if settings in ("fair", "both"):
            allowed.sort(key=lambda job: (running[waiting[job][1]], turns.get(waiting[job][1], -1)))
        return allowed[:1]

    site.enqueue(
        "x", due_time=playing.time_of(3_600), concurrency_key="idle"
    )  # an empty queue would forget its turns
    for step in range(400):
        action = rng.choice(["enqueue", "enqueue", "claim", "claim", "claim", "succeed", "succeed", "cancel"])
        if action == "enqueue":
            kind, key = rng.choice("xxyz"), rng.choice("klm")
            waiting[site.enqueue(kind, concurrency_key=key)[0]] = kind, key
        elif action == "claim":
            worker = rng.choice("abc")
            wanted = expected(worker)
            assert site.claim(worker) == wanted
            for job in wanted:
                key = waiting.pop(job)[1]
                leased[job], turns[key] = (worker, key), step
        elif action == "succeed" and leased:
            job = rng.choice(list(leased))
            site.end(leased.pop(job)[0], playing.success, [job])
        elif action == "cancel" and waiting:
            job = rng.choice(list(waiting))
            del waiting[job]
            site.do(playing.cancel(job))


@pytest.fixture
def backlog():
    """A healthy worker has succeeded at a job that it got after the other one had failed ten."""
    site = Site()
    site.enqueue("send", 100)
    site.break_worker("broken")
    site.end("healthy", playing.success, site.claim("healthy"))
    return site


def test_a_worker_rests_from_one_type_and_tries_a_job_after_each_rest(backlog):
    others = backlog.enqueue("report")
    assert backlog.claim("broken", 10) == others
    tries = []
    for backlog.now in range(1, 10):
        backlog.end("broken", playing.failure, granted := backlog.claim("broken", 10))
        tries += [backlog.now] * len(granted)
    assert tries == [1, 3, 7]


@pytest.mark.parametrize("is_new", [False, True])
def test_a_retry_passes_the_older_claim_of_a_failing_worker_but_a_new_job_does_not(is_new):
    site = Site()
    site.enqueue("send")
    site.break_worker("failing")
    for worker in "failing", "healthy":
        assert site.claim(worker, wait_seconds=30) == []
    played = site.do(playing.enqueue("q/new")) if is_new else site.script.wait(3)
    [leased] = [each for each in played.transitions if each["type"] == "leased"]
    assert leased["worker_id"] == ("failing" if is_new else "healthy")


def test_a_success_ends_a_rest(backlog):
    assert backlog.claim("broken", 10) == []
    backlog.now = 1
    backlog.end("broken", playing.success, backlog.claim("broken", 10))
    assert len(backlog.claim("broken", 10)) == 10


def test_a_rest_ends_at_once_when_the_other_worker_fails_too(backlog):
    assert backlog.claim("broken", 10, wait_seconds=30) == []
    assert len(backlog.end("healthy", playing.failure, backlog.claim("healthy", 3)).granted) == 10


def test_a_parked_claim_gets_its_job_when_the_rest_ends(backlog):
    assert backlog.claim("broken", 10, wait_seconds=30) == []
    assert len(backlog.script.wait(2).granted) == 1


def test_beside_a_worker_that_is_only_busy_a_failing_one_gets_first_attempts_alone():
    site = Site()
    site.enqueue("send", 21)
    site.claim("busy")
    site.break_worker("failing")
    first_attempts = site.claim("failing", 20)
    assert [site.attempts[each] for each in first_attempts] == [1] * 10
    site.now = 30  # all retries are due
    assert len(site.claim("failing", 20)) == 1
    assert len(site.claim("busy", 20)) == 9


def fail_two_types(site):
    """A worker fails two types, while another one is busy with the first. Then all retries become due."""
    site.enqueue("send", 11)
    site.enqueue("report", 10)
    site.claim("busy")
    site.break_worker("broken")
    site.break_worker("broken")
    site.now = 30
    site.end("broken", playing.failure, site.claim("broken", 20))


def test_a_worker_that_rests_also_leaves_the_retries_of_other_types_that_it_only_fails():
    site = Site()
    fail_two_types(site)
    new = site.enqueue("report")
    assert site.claim("broken", 20) == new
    assert len(site.claim("busy", 20)) == 19


def test_a_worker_does_not_rest_from_a_type_that_no_other_worker_can_run():
    site = Site()
    site.declare("busy", "send")
    fail_two_types(site)
    assert sum(attempt == 2 for job_id, attempt in site.attempts.items() if "report" in job_id) == 10


def test_a_withdrawal_releases_only_the_jobs_of_its_claims_in_their_order():
    site = Site()
    jobs = site.enqueue("send", 4, retry={"max_attempts": 1})
    site.claim("w", command_id="started")
    site.claim("w", 2, command_id="unanswered")
    site.now = 5
    withdrawal = {"type": "withdraw_claims", "worker_id": "w", "claims": ["unanswered"]}
    assert site.do(withdrawal).steps == [f"returned {each}" for each in jobs[1:3]]
    assert site.do(withdrawal).steps == []
    assert site.claim("next", 10) == jobs[1:]
    assert site.end("next", playing.success, jobs[1:2]).steps == [f"succeeded {jobs[1]}"]


def test_a_job_that_was_only_released_counts_as_one_that_has_not_failed():
    site = Site()
    site.enqueue("send", 12)
    _, released = site.claim("busy", 2)
    site.break_worker("failing")
    site.end("busy", playing.returned, [released])
    assert site.claim("failing", 10) == [released]


@pytest.mark.parametrize("settings", SETTINGS)
def test_a_job_behind_a_long_backlog_of_others_is_found_in_several_decisions(settings, monkeypatch):
    monkeypatch.setattr("tidelog.core.state.queue._MAX_SET_ASIDE", 3)
    site = Site(SETTINGS[settings])
    site.declare("exports", "export")
    site.declare("search", "reindex")
    site.enqueue("export", 100)
    own = site.enqueue("reindex")
    reply = site.do(playing.claim("q", "search", policies_id="search")).reply
    assert (reply["jobs"], reply["held_back"]) == ([], True)
    assert site.claim("search", wait_seconds=30) + site.script.wait(0.001).granted == own


def test_a_long_job_from_before_the_failing_ones_shows_nothing_about_them():
    site = Site()
    site.enqueue("send")
    site.claim("busy")
    site.now = 1
    site.enqueue("send", 30, retry={"max_attempts": 1})
    site.break_worker("healthy")
    assert len(site.claim("healthy", 20)) == 20


@pytest.fixture
def full_witness():
    """A worker is full with a long job from a backlog. Another one has failed the next ten."""
    site = Site()
    site.jobs = site.enqueue("convert", 106, retry={"max_attempts": 1})
    site.claim("full")
    site.break_worker("second")
    assert site.claim("second", 10) == []
    return site


def test_beside_a_full_witness_the_trial_is_the_last_job_and_its_success_ends_the_rests(full_witness):
    site = full_witness
    site.now = 1
    assert site.claim("second", 10) == site.jobs[-1:]
    site.end("second", playing.success, site.jobs[-1:])
    site.break_worker("second")
    assert site.claim("second", 10) == site.jobs[21:31]


def test_long_trials_fill_the_slots_without_longer_rests(full_witness):
    site = full_witness
    for site.now in range(1, 6):
        assert site.claim("second", 10) == [site.jobs[-site.now]]


def test_a_trial_skips_a_last_job_that_cannot_start(full_witness):
    site = full_witness
    site.enqueue("convert", concurrency_key="suspended", retry={"max_attempts": 1})
    assert site.claim("second", 10) == []
    assert (
        site.do({"type": "pause_key", "queue": "q", "concurrency_key": "suspended"}).reply["result"] == "Ok"
    )
    site.do(playing.cancel(site.jobs[-1]))
    site.now = 1
    assert site.claim("second", 10) == [site.jobs[-2]]


def test_beside_a_witness_with_room_the_trial_keeps_the_claim_order(backlog):
    backlog.enqueue("send", priority=0)
    assert backlog.claim("broken") == []
    backlog.now = 1
    assert backlog.claim("broken") == ["q/send11"]


def test_the_success_of_a_job_from_before_the_failures_does_not_discredit_the_witness():
    site = Site()
    site.enqueue("convert", 100, retry={"max_attempts": 1})
    older = site.claim("broken")
    site.claim("full")
    site.break_worker("broken")
    assert site.claim("broken", 10) == []
    site.now = 0.5
    site.end("broken", playing.success, older)
    site.break_worker("broken")
    assert site.claim("broken", 10) == []


def test_failures_count_across_job_types_and_the_rest_covers_all_that_the_witness_can_run():
    site = Site()
    job_types = [f"t{number}-" for number in range(12)]
    site.declare("healthy", *job_types)
    site.declare("broken", *job_types, "own")
    for job_type in job_types[:1] + job_types * 2:
        site.enqueue(job_type, retry={"max_attempts": 1})
    own = site.enqueue("own")
    site.claim("healthy")
    site.break_worker("broken")
    assert site.claim("broken", 10) == own


def test_a_worker_that_succeeds_at_one_type_still_rests_from_another():
    site = Site()
    site.enqueue("send")
    site.claim("healthy")
    for _ in range(10):
        site.enqueue("send", retry={"max_attempts": 1})
        site.end("broken", playing.failure, site.claim("broken"))
        site.enqueue("report")
        site.end("broken", playing.success, site.claim("broken"))
    site.enqueue("send", retry={"max_attempts": 1})
    reports = site.enqueue("report")
    assert site.claim("broken", 10) == reports


def test_two_broken_workers_are_no_witnesses_for_each_other():
    site = Site()
    for number in range(60):
        site.enqueue(f"t{number % 5}-", retry={"max_attempts": 1})
    site.break_worker("one")
    site.break_worker("two")
    assert [len(site.claim(worker, 10)) for worker in ("one", "two")] == [10, 10]


def test_a_witness_counts_until_it_fails_however_seldom_jobs_come():
    site = Site()
    site.enqueue("send", 11, retry={"max_attempts": 1})
    site.break_worker("broken")
    site.end("healthy", playing.success, site.claim("healthy"))
    lost = 0
    for site.now in range(11, 3_300, 11):
        site.enqueue("send", retry={"max_attempts": 1})
        if granted := site.claim("broken"):
            lost += 1
            site.end("broken", playing.failure, granted)
        else:
            site.end("healthy", playing.success, site.claim("healthy"))
    assert lost <= 18  # of 299, although it always asks first


def test_after_an_outage_a_worker_returns_although_only_retries_are_waiting():
    site = Site()
    site.enqueue("send", 100)
    for worker in ["first", "second"] * 5:
        site.break_worker(worker)
    site.now = 30
    site.end("first", playing.success, site.claim("first"))
    assert site.claim("second", 10) == []
    site.now = 31
    site.end("second", playing.success, site.claim("second", 10))
    assert len(site.claim("second", 10)) == 10


def test_beside_a_full_witness_the_trials_do_not_use_up_the_attempts_of_one_job():
    site = Site()
    site.enqueue("send", 11)
    [running] = site.claim("full")
    site.break_worker("broken")
    assert site.claim("broken", 10) == []
    for site.now in range(30, 400, 50):
        site.do(playing.heartbeat("full", playing.lease(running)))
        site.break_worker("broken")
    assert max(site.attempts.values()) == 2


def test_the_failures_of_a_type_that_is_still_down_do_not_put_off_the_trial_of_another():
    site = Site()
    once = {"retry": {"max_attempts": 1}}
    for job_type in "mail", "charge":
        site.enqueue(job_type, 20, **once)
        site.break_worker("first")
        site.break_worker("second")
    site.enqueue("report")
    site.end("second", playing.success, site.claim("second"))
    mails = site.enqueue("mail", 20, **once)
    site.end("first", playing.success, site.claim("first"))
    assert site.claim("second", 10) == []
    site.now = 0.5
    site.enqueue("charge", 10, **once)
    site.break_worker("second")
    site.now = 1
    assert site.claim("second", 10) == [mails[1]]


def test_a_worker_whose_rest_is_over_is_named_for_only_a_minute_while_it_waits_for_a_trial():
    """A claim may get all jobs of a small bad import, and the next job of that type may come in a week."""
    site = Site()
    site.enqueue("import", 10, retry={"max_attempts": 1})
    site.break_worker("unlucky")
    site.enqueue("send")
    site.end("other", playing.success, site.claim("other"))
    site.do({"type": "publish_roster"})
    named = []
    for site.now in 0, 1, 31, 61:
        site.do(playing.heartbeat("other"))
        events = site.do(playing.claim("q", "unlucky")).transitions
        named += [(site.now, each["type"], each["worker_id"], each["job_type"]) for each in events]
    assert named == [(0, "worker_resting", "unlucky", "import"), (61, "worker_resumed", "unlucky", "import")]


def test_a_rest_holds_jobs_back_so_that_the_queue_does_not_look_empty(backlog):
    assert backlog.do(playing.claim("q", "broken")).reply["held_back"]
