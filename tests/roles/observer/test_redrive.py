"""Dead letters are delivered again on request."""

import asyncio

from tests.log.conformance.cluster import SECONDS, append, poll_members_until
from tests.providers.waiting import until
from tests.roles.observer.stage import START, TOPICS, Seen, Stage, position_of

from tidelog.log.topics import letters_partition
from tidelog.observer.dead_letters import RedriveProgress, RedriveRequest, request_redrive


async def request(stage: Stage, *, limit: int | None = None) -> int:
    return await request_redrive(stage.log, TOPICS, "watch", actor="ann", at=START, limit=limit)


async def test_a_letter_is_redriven_once(stage: Stage) -> None:
    beyond_the_end = RedriveRequest("watch", 10_000, "mallory", START)
    await append(stage.log, beyond_the_end.record(letters_partition(TOPICS)))
    seen = Seen()
    await stage.partitions[0].enqueued(3)
    handler = seen.handler(failing=lambda context: context.sequence < 2 and not seen.release.is_set())
    async with stage.observing(handler):
        await until(lambda: seen.has("0-2"))
        seen.release.set()
        assert await request(stage, limit=1) == 1
        await until(lambda: seen.contexts[-1].is_redrive)
    for _ in range(2):  # while no process runs
        assert await request(stage) == 1
    async with stage.observing(handler):
        await until(lambda: seen.keys()[-1] == "0-1")
        await stage.partitions[0].enqueued(1)
        await until(lambda: seen.has("0-3"))
    assert [position_of(context) for context in seen.contexts if context.is_redrive] == ["0-0", "0-1"]
    assert await stage.open_letters() == []
    assert await request(stage) == 0


async def test_a_letter_that_fails_again_is_a_new_letter(stage: Stage) -> None:
    await stage.partitions[0].enqueued(1)
    async with stage.observing(Seen().handler(failing=lambda _: True)) as observer:
        await until(lambda: observer.counters.dead_lettered == 1)
        await request(stage)
        await until(lambda: observer.counters.dead_lettered == 2)
    assert observer.counters.failed_tries == 6
    [letter] = await stage.open_letters()
    assert (letter.redrives, letter.tries, letter.identity) == (1, 3, (0, 0))


async def test_only_letters_of_the_observer_are_redriven_and_one_for_each_event(stage: Stage) -> None:
    await stage.partitions[0].enqueued(1)
    await stage.partitions[0].enqueued(1, queue="others")
    for observer_id, queue in (("watch", "q"), ("other", "others")):
        async with stage.observing(
            Seen().handler(failing=lambda _: True), observer_id, queue=queue
        ) as observer:
            await until(lambda observer=observer: observer.counters.dead_lettered == 1)  # type: ignore[misc]
    # A process that crashes between the letter and the commit leads to a second letter.
    [letter, _] = await stage.dead_letters()
    await append(stage.log, letter.record(letters_partition(TOPICS)))
    seen = Seen()
    async with stage.observing(seen.handler()):
        assert await request(stage) == 1
        await until(lambda: len(seen) == 1)
        await stage.partitions[1].enqueued(1)
        await until(lambda: len(seen) == 2)
    assert seen.keys() == ["0-0", "1-0"]
    assert len(await stage.open_letters("other")) == 1


async def test_a_stopped_redrive_resumes(stage: Stage) -> None:
    await stage.partitions[0].enqueued(4)
    async with stage.observing(Seen().handler(failing=lambda _: True)) as observer:
        await until(lambda: observer.counters.dead_lettered == 4)
    await request(stage)
    seen = Seen()
    handler = seen.blocking_handler(lambda context: context.sequence == 1)
    async with stage.observing(handler):
        await until(lambda: len(seen) == 2)
        asyncio.get_running_loop().call_later(0.05, seen.release.set)
    async with stage.observing(handler):
        await until(lambda: len(seen) == 4)
    assert seen.keys() == ["0-0", "0-1", "0-2", "0-3"]


async def test_letters_and_logs_have_no_secrets(stage, caplog):
    def handler(_transition):
        raise ConnectionError("https://chat.example/?token=hunter2")

    await stage.partitions[0].enqueued(1)
    async with stage.observing(handler) as observer:
        await until(lambda: observer.counters.dead_lettered == 1)
    [letter] = await stage.open_letters()
    assert letter.error == "ConnectionError: https://chat.example/?token=***"
    assert "hunter2" not in letter.detail + caplog.text


async def test_a_redrive_does_not_run_again_when_the_offsets_of_its_group_expire(stage: Stage) -> None:
    await stage.partitions[0].enqueued(3)
    async with stage.observing(Seen().handler(failing=lambda _: True)) as observer:
        await until(lambda: observer.counters.dead_lettered == 3)
    seen = Seen()
    for redriven in (1, 2, 3):
        assert await request(stage, limit=1) == 1
        async with stage.observing(seen.handler()):
            await until(lambda redriven=redriven: len(seen) >= redriven)
        await stage.log.delete_group(TOPICS.redrive_group("watch"))
        assert len(await stage.open_letters()) == 3 - redriven
    assert seen.keys() == ["0-0", "0-1", "0-2"]


async def test_the_progress_of_a_redrive_by_an_earlier_release_is_kept(stage: Stage) -> None:
    """0.1 and 0.2 only committed an offset."""
    await stage.partitions[0].enqueued(2)
    async with stage.observing(Seen().handler(failing=lambda _: True)) as observer:
        await until(lambda: observer.counters.dead_lettered == 2)
    await request(stage, limit=1)
    member = await stage.log.join(TOPICS.redrive_group("watch"), TOPICS.observer_dead_letters)
    await poll_members_until(lambda: member.assignment == {0}, member)
    first, *_ = await stage.dead_letter_records()  # a bookmark may precede it
    await member.commit({0: first.offset + 1}, timeout=SECONDS)
    await member.close()

    async def has_progress() -> bool:
        return any(map(RedriveProgress.read, await stage.dead_letter_records()))

    async with stage.observing(Seen().handler()):
        await until(has_progress)
    await stage.log.delete_group(TOPICS.redrive_group("watch"))
    assert [letter.sequence for letter in await stage.open_letters()] == [1]
