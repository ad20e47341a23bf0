"""Input that an engine cannot decide itself: it is forwarded, rejected, or gets an error as the reply."""

import json

import pytest
from tests.core.playing import claim, enqueue, heartbeat, lease
from tests.roles.engine.house import CLIENT_ID, House

from tidelog.log.port import MAX_RECORD_BYTES, NewRecord, record_size
from tidelog.roles.engine.commit_batch import MESSAGE
from tidelog_events.codec import values_in
from tidelog_events.identity import partition_of

HOME = partition_of("billing", 4)
ELSEWHERE = (HOME + 1) % 4

NOT_COMMANDS = [
    b"",
    b"{",
    b"\xff\xfe",
    b"[]",
    b"[" * 100_000,
    b'["' + rb"\"" * 400_000,  # a parser that tries again at each quote would need hours
    b'{"a":' + b"[" * 2_000 + b'"' + rb"\"" * 400_000,
    b'{"type": "nothing"}',
    b'{"type": "enqueue"}',
    b'{"type": "enqueue", "wire_name": 7, "reply_to": 7}',
    b'{"\\ud800": 1}',
    None,
]
"""The last ones are commands, but invalid, and without a valid `reply_to`."""


async def test_records_that_are_not_commands_are_rejected(house: House) -> None:
    def record(value: bytes | None) -> NewRecord:
        return NewRecord(house.topics.commands, 0, b"key", value)

    valid = record(b'{"type": "claim", "queue": "q", "worker_id": "w"}')
    async with house.running():
        await house.append(valid, *map(record, NOT_COMMANDS))
        assert (await house.ask(enqueue("q/a", command_id="1")))["result"] == "Ok"
        records = await house.until_rejects(len(NOT_COMMANDS))
    assert [(record.key, record.value) for record in records] == [(b"key", value) for value in NOT_COMMANDS]
    for offset, rejected in enumerate(records, 1):
        headers = dict(rejected.headers)
        assert headers.pop("reason")
        assert headers == {
            "topic": house.topics.commands.encode(),
            "partition": b"0",
            "offset": str(offset).encode(),
        }


async def test_invalid_commands_get_a_reply(wide_house: House) -> None:
    leases = [lease(f"queue-{number}/a") for number in range(8)]
    async with wide_house.running():
        reply = await wide_house.ask({"type": "claim", "queue": "q", "command_id": "1"})
        assert (reply["result"], reply["field"]) == ("Invalid", "worker_id")
        reply = await wide_house.ask(heartbeat("w", *leases, command_id="2"))
        assert (reply["result"], reply["field"]) == ("Invalid", "leases"), "they are in several partitions"
    assert await wide_house.rejects() == []


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"key", b"x" * (MAX_RECORD_BYTES - 3)),
        (None, json.dumps({"x" * (MAX_RECORD_BYTES - 20): 1}).encode()),
        (b"k" * (MAX_RECORD_BYTES - 500), b"x" * 500),
        (b"k" * MAX_RECORD_BYTES, None),
    ],
)
async def test_the_largest_records_can_be_rejected(
    house: House, key: bytes | None, value: bytes | None
) -> None:
    async with house.running() as engine:
        await house.append(NewRecord(house.topics.commands, 0, key, value))
        (record,) = await house.until_rejects(1)
        assert engine.counters.failures == 0
    assert (key or b"").startswith(record.key or b"")
    assert (value or b"").startswith(record.value or b"")
    if record.value != value:
        assert dict(record.headers)["truncated-from"] == str(len(value or b"")).encode()


async def test_a_huge_reason_for_a_reject_does_not_block_the_partition(house: House) -> None:
    value = b'{"type": "%b"}' % (b"x" * (MAX_RECORD_BYTES - 50))
    async with house.running() as engine:
        await house.append(NewRecord(house.topics.links, 0, None, value, (MESSAGE,)))
        (record,) = await house.until_rejects(1)
        assert engine.counters.failures == 0
    assert dict(record.headers)["reason"].startswith(b"this release does not know messages of type")


async def test_a_huge_key_is_not_copied_for_each_element_of_an_array(house: House) -> None:
    async with house.running():
        await house.append(NewRecord(house.topics.commands, 0, b"k" * 900_000, b"[1, 2, 3]"))
        records = await house.until_rejects(3)
    assert [len(record.key or b"") for record in records] == [1_024] * 3


async def test_a_record_with_many_commands(wide_house: House) -> None:
    names = [f"billing/{number}" for number in range(3)]
    commands = [wide_house.record_of(enqueue(name, command_id=name)).value or b"" for name in names]
    elsewhere = next(name for name in "abcdefgh" if partition_of(name, 4) == ELSEWHERE)
    for command_id in ("first", "second"):  # these jobs get their ids from the engine
        command = {"type": "enqueue", "queue": "billing", "wire_name": "work", "command_id": command_id}
        commands.append(wide_house.record_of(command).value or b"")
    commands += [b"7", wide_house.record_of(enqueue(f"{elsewhere}/a", command_id="elsewhere")).value or b""]
    async with wide_house.running():
        values = b" [%b]" % b", ".join(commands), b"[%b]" % b",".join([b"{}"] * 1_001)
        await wide_house.append(
            *(NewRecord(wide_house.topics.commands, HOME, b"billing", each) for each in values)
        )
        replies = [await wide_house.reply(name) for name in (*names, "first", "second", "elsewhere")]
        rejected = await wide_house.until_rejects(2)
    assert [reply["result"] for reply in replies] == ["Ok"] * 6
    assert len({reply["job_id"] for reply in replies}) == 6
    assert [record.value for record in rejected] == [b"7", values[1]]
    assert "an array must hold 1 to 1,000" in str(rejected[1].headers)
    steps = await wide_house.steps(HOME)
    assert steps == [f"enqueued {reply['job_id']}" for reply in replies[:5]], "in their order"
    counts = [len(values_in(record.value)) for record in await wide_house.reply_records()]
    assert max(counts) == 5, "their replies share a record"


async def test_a_worker_learns_of_a_job_before_its_cancellation(house: House) -> None:
    array = [claim("q", "w", command_id=name, reply_to="worker") for name in ("claim", "again")]
    async with house.running():
        await house.append(
            house.record_of(enqueue("q/a")),
            NewRecord(house.topics.commands, 0, b"q", json.dumps(array).encode()),
            house.record_of({"type": "cancel", "job_id": "q/a", "command_id": "cancel"}),
        )
        await house.reply("cancel")
    answers = [
        answer["type"] for answer in await house.replies() if answer["type"] in ("claim", "cancel_requested")
    ]
    assert answers == ["claim", "claim", "cancel_requested"]


async def test_a_bad_command_does_not_harm_the_others_in_its_record(wide_house: House) -> None:
    payloads = {
        "1": b"1",
        "deep": b"[" * 5_000 + b"]" * 5_000,
        "surrogate": rb'"\"],\ud800"',
        "2": b"[[], {}]",
        "nan": b"NaN",
        "3": b"3",
    }
    commands = [
        b'{"type": "enqueue", "queue": "billing", "wire_name": "work", "command_id": "%b", "reply_to": "%b",'
        b' "payload": %b}' % (command_id.encode(), CLIENT_ID.encode(), payload)
        for command_id, payload in payloads.items()
    ]
    async with wide_house.running():
        value = b" [ %b ] " % b" , ".join([*commands[:3], b"", *commands[3:]])
        await wide_house.append(NewRecord(wide_house.topics.commands, HOME, b"billing", value))
        results = {name: (await wide_house.reply(name))["result"] for name in payloads if name != "nan"}
        rejected = await wide_house.until_rejects(2)
    assert results == {"1": "Ok", "deep": "Invalid", "surrogate": "Invalid", "2": "Ok", "3": "Ok"}
    assert [(record.value or b"").strip() for record in rejected] == [b"", commands[4]]


async def test_commands_in_a_wrong_partition_are_forwarded(wide_house: House) -> None:
    async with wide_house.running():
        await wide_house.send(
            enqueue("billing/a", command_id="1"),
            heartbeat("w", lease("billing/b"), lease("billing/c"), command_id="2"),
            partition=ELSEWHERE,
        )
        reply = await wide_house.reply("1")
        assert (reply["result"], reply["partition"]) == ("Ok", HOME)
        assert len((await wide_house.reply("2"))["leases"]) == 2
    assert await wide_house.steps(HOME) == ["enqueued billing/a"]


async def test_the_largest_command_can_be_forwarded(wide_house: House) -> None:
    command = enqueue("billing/a", command_id="1", payload="")
    record = wide_house.record_of(command)
    command["payload"] = "x" * (MAX_RECORD_BYTES - record_size(record.key, record.value))
    async with wide_house.running() as engine:
        await wide_house.send(command, partition=ELSEWHERE)
        reply = await wide_house.reply("1")
        assert (reply["result"], reply["partition"]) == ("PayloadTooLarge", HOME)
        assert engine.counters.failures == 0


async def test_a_command_is_forwarded_only_once(wide_house: House) -> None:
    _, _, key, value, *_ = wide_house.record_of(enqueue("billing/a", command_id="1"))
    async with wide_house.running():
        await wide_house.append(NewRecord(wide_house.topics.links, ELSEWHERE, key, value))
        (record,) = await wide_house.until_rejects(1)
    assert (record.key, record.value) == (key, value)
    headers = dict(record.headers)
    assert headers["topic"] == wide_house.topics.links.encode()
    assert headers["partition"] == str(ELSEWHERE).encode()
    assert f"partition {HOME}".encode() in headers["reason"]
    assert await wide_house.steps(HOME) == []


async def test_commands_over_the_limit_of_the_log_are_not_forwarded(
    wide_house: House, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other producers may write them, since a broker may accept larger records than Tidelog."""
    command = enqueue("billing/a", payload="x" * MAX_RECORD_BYTES, command_id="1")
    async with wide_house.running() as engine:
        with monkeypatch.context() as patch:
            patch.setattr("tidelog.log.adapter.MAX_RECORD_BYTES", 2 * MAX_RECORD_BYTES)
            await wide_house.append(*(wide_house.record_of(command, partition=n) for n in range(4)))
        rejected = await wide_house.until_rejects(3)
        assert (await wide_house.reply("1"))["result"] == "PayloadTooLarge"
        assert (await wide_house.ask(claim("billing", "w", command_id="2")))["result"] == "Ok"
        assert engine.counters.failures == 0
    assert max(record_size(r.key, r.value, r.headers) for r in rejected) <= MAX_RECORD_BYTES
