"""Parents in the same partition (docs/how-to/dependencies.md)."""

from tests.core.playing import Script, cancel, claim, dead, enqueue, report, requeue, revive, success

DAY = 24 * 3_600
FORTNIGHT = 14 * DAY


def family(*jobs: tuple[str, str], **fields: object) -> Script:
    """A script with jobs of one letter each, and the letters of their parents."""
    script = Script()
    for key, parents in jobs:
        script.do(0, enqueue(f"q/{key}", parents=[f"q/{parent}" for parent in parents], **fields))
    return script


def work(script: Script, at: float, *outcomes: dict[str, object]) -> list[str]:
    """Claim all jobs that are due, and report the outcomes."""
    script.do(at, claim("q", "w", max_jobs=500, lease_seconds=1_000_000))
    return script.do(at, report("w", *outcomes)).steps


def test_a_cascade_goes_breadth_first_in_the_order_of_the_enqueues() -> None:
    script = family(("r", ""), ("b", "r"), ("a", "r"), ("c", "a"), ("d", "b"), ("e", "ab"), ("f", "d"))
    script.do(0, enqueue("q/g", parents=["q/r"], mode="OnAnyTerminal"))
    script.do(0, enqueue("q/h", parents=["q/a"], mode="OnAnyTerminal"))
    assert script.do(1, cancel("q/r")).steps == [
        *("cancelled q/r", "cancelled q/b", "cancelled q/a", "released q/g"),
        *("cancelled q/d", "cancelled q/e", "cancelled q/c", "released q/h", "cancelled q/f"),
    ]


def test_a_job_with_several_parents_waits_for_the_last_one() -> None:
    script = family(("r", ""), ("a", "r"), ("b", "r"), ("c", "ab"))
    assert work(script, 1, success("q/r")) == ["succeeded q/r", "released q/a", "released q/b"]
    assert work(script, 2, success("q/a"), success("q/b")) == [
        *("succeeded q/a", "parent_resolved q/c"),
        *("succeeded q/b", "released q/c"),
    ]


def test_a_parent_that_is_requeued_does_not_count_again() -> None:
    script = family(("a", ""), ("b", ""))
    script.do(0, enqueue("q/c", parents=["q/a", "q/b"], mode="OnAnyTerminal"))
    work(script, 1, dead("q/a"))
    script.do(2, requeue("q/a"))
    assert script.record("q/c")["parents_remaining"] == 1
    script.do(2, report("w", success("q/b")))
    assert work(script, 3, success("q/a")) == ["succeeded q/a"]


def test_revived_dependents_keep_their_order() -> None:
    script = family(("r", ""), ("a", "r"), ("b", "r"))
    work(script, 1, dead("q/r"))
    script.do_all(2, [requeue("q/r"), revive("q/b"), revive("q/a")])
    assert work(script, 3, success("q/r")) == ["succeeded q/r", "released q/a", "released q/b"]


def test_parents_are_purged_when_the_last_dependent_has_ended() -> None:
    script = family(("a", ""), ("b", "a"), ("c", "ab"))
    work(script, 0, success("q/a"))
    work(script, 0, success("q/b"))
    script.do(1, enqueue("q/d", parents=["q/a"]))
    script.do(DAY, cancel("q/c"))
    assert script.wait(2 * DAY).steps == ["purged q/b", "purged q/c"]
    assert script.do(3 * DAY, cancel("q/d")).steps == ["cancelled q/d"]
    assert script.do(3 * DAY, enqueue("q/a")).steps == ["purged q/a", "enqueued q/a"]


def test_a_requeued_dependent_keeps_its_parent_again_if_that_still_exists() -> None:
    script = family(("p", ""), ("a", "p"), ("b", "p"))
    work(script, 0, success("q/p"))
    work(script, 0, dead("q/a"), dead("q/b"))
    script.do(1, requeue("q/a"))
    script.do(1, {"type": "purge", "job_id": "q/p"})  # or the failures would keep it anyway
    assert script.wait(2 * DAY).steps == []
    assert work(script, 2 * DAY, success("q/a")) == ["succeeded q/a"]
    script.do(2 * DAY + 1, enqueue("q/p"))
    script.do(2 * DAY + 1, cancel("q/p"))
    script.do(2 * DAY + 1, requeue("q/b"))
    assert script.wait(3 * DAY + 1).steps == ["purged q/a", "purged q/p"], "the new q/p is not its parent"


def test_a_requeued_job_is_kept_for_the_full_time_after_its_last_end() -> None:
    script = family(("a", ""), tags=["t"])
    work(script, 0, dead("q/a"))
    assert script.do(DAY, requeue("q/a")).event["job_tags"] == ["t"]
    work(script, 2 * DAY, dead("q/a"))
    assert script.wait(FORTNIGHT + 2 * DAY - 1).lines == []
    purged = script.wait(FORTNIGHT + 2 * DAY).event
    assert (purged["type"], purged["job_id"], purged["job_tags"]) == ("purged", "q/a", ["t"])


def test_a_job_that_replaces_its_own_parent_does_not_wait_for_it() -> None:
    script = family(("a", ""), unique_key="u")
    script.do(1, enqueue("q/b", parents=["q/a"], unique_key="u", on_conflict="Replace", mode="OnAnyTerminal"))
    assert script.do(2, claim("q", "w")).granted == ["q/b"]
