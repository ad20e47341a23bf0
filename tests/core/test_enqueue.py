"""Enqueue: repeats, the order of the checks, and the state of a new job (docs/how-to/dependencies.md)."""

from tests.core.playing import Script, cancel, claim, enqueue, lease, report, success, time_of, unroutable

from tidelog_events.wire import WireObject

DAY = 24 * 3_600


def test_a_repeat_with_the_same_command_id_gets_the_same_reply_until_the_purge() -> None:
    script = Script()
    script.do(0, enqueue("q/a", command_id="c", payload=1))
    script.do(1, cancel("q/a"))
    repeat = script.do(2, enqueue("q/a", command_id="c", payload=2))
    assert (repeat.transitions, repeat.reply["result"], repeat.reply["job_id"]) == ([], "Ok", "q/a")
    duplicate = script.do(2, enqueue("q/a", command_id="d")).reply
    assert (duplicate["result"], duplicate["state"]) == ("Duplicate", "Cancelled")
    assert script.do(DAY + 1, enqueue("q/a", command_id="c")).steps == ["purged q/a", "enqueued q/a"]


def test_checks_follow_the_order_of_the_contract_and_their_messages_name_the_value() -> None:
    script = Script()
    script.do(0, enqueue("q/a"))
    command: WireObject = {
        "type": "enqueue",
        "mode": "Sometimes",
        "payload": "é" * 32_768,
        "wire_name": "w" * 129,
        "parents": [f"q/unknown-{number}" for number in range(17)],
        "job_id": "q/a",
    }
    corrections: list[tuple[WireObject, str, str]] = [
        ({}, "Invalid", "mode"),
        ({"mode": None}, "PayloadTooLarge", "65538"),
        ({"payload": "é" * 32_767}, "WireNameTooLong", "129"),
        ({"wire_name": "w" * 128}, "TooManyParents", "17"),
        ({"parents": ["q/unknown"]}, "Invalid", "taken by a job of the type 'work'"),
        ({"wire_name": "work"}, "Duplicate", ""),
        ({"job_id": "q/b"}, "UnknownParent", "q/unknown"),
    ]
    for correction, result, mentioned in corrections:
        command |= correction
        printed = script.do(1, command)
        assert (printed.reply["result"], printed.transitions) == (result, [])
        assert mentioned in (printed.reply.get("message") or "")
    assert script.do(1, command | {"parents": ["q/a"]}).reply["result"] == "Ok"


def test_a_job_cannot_be_its_own_parent() -> None:
    assert Script().do(0, enqueue("q/a", parents=["q/a"])).reply["result"] == "UnknownParent"


def test_the_state_of_a_new_job_follows_from_its_parents() -> None:
    script = Script()
    script.do_all(0, (enqueue(f"q/{key}") for key in ("succeeded", "quarantined", "cancelled")))
    script.do(0, claim("q", "w", max_jobs=3))
    outcomes = success("q/succeeded"), unroutable("q/quarantined"), lease("q/cancelled", outcome="Cancelled")
    script.do(0, report("w", *outcomes))
    script.do(0, enqueue("q/open", due_time=time_of(99)))

    def create(*parents: str, **fields: object) -> tuple[str, int, str | None]:
        job_id = "q/" + "-".join(["child", *parents, *fields])
        event = script.do(1, enqueue(job_id, parents=[f"q/{key}" for key in parents], **fields)).event
        return event["state"], event["parents_remaining"], event["terminal_cause"]

    assert create("succeeded") == ("Scheduled", 0, None)
    assert create("succeeded", "open") == ("AwaitingParent", 1, None)
    assert create("open", "cancelled", "quarantined") == ("Cancelled", 0, "parent-failure:Cancelled")
    assert create("quarantined", "cancelled") == ("Cancelled", 0, "parent-failure:Quarantined")
    assert create("quarantined", "open", mode="OnAnyTerminal") == ("AwaitingParent", 1, None)
    unknown = script.do(1, enqueue("q/c", parents=["q/cancelled", "q/unknown"]))
    assert unknown.reply["result"] == "UnknownParent"
