"""A move keeps each unread link behind the commands that were sent before it, whose offsets change."""

from tests.log.conformance.cluster import SECONDS, read_to_end
from tests.log.memory import MemoryLog, MemoryStore

from tidelog.admin.move.copying import copy_input, link_placer
from tidelog.log.link_headers import after_commands, commands_before
from tidelog.log.port import NewRecord, TopicPartition, TopicSpec

COMMANDS, LINKS = TopicPartition("commands", 0), TopicPartition("links", 0)


async def test_each_link_follows_the_same_commands_in_the_new_log():
    source, target = MemoryLog(MemoryStore()), MemoryLog(MemoryStore())
    for log in (source, target):
        await log.create_topics([TopicSpec(COMMANDS.topic, 1), TopicSpec(LINKS.topic, 1)])
    commands = [NewRecord(*COMMANDS, None, b"%d" % offset) for offset in range(13)]
    links = [after_commands(NewRecord(*LINKS, None, b"link"), end) for end in (0, 4, 10, 11, 13, 99)]
    await (await source.producer()).append([*commands, *links], timeout=SECONDS)
    writer = await target.writer("move")
    await writer.append(commands[:1], timeout=SECONDS)  # from an interrupted attempt

    begin, _ = await copy_input(source, target, writer, COMMANDS, 10)
    await copy_input(source, target, writer, LINKS, 0, await link_placer(target, COMMANDS, 10, begin))

    unread = [record for record in await read_to_end(target, COMMANDS.topic) if record.offset >= begin]
    earlier = [
        [int(command.value) for command in unread if command.offset < commands_before(link.headers)]
        for link in await read_to_end(target, LINKS.topic)
    ]
    assert earlier == [[], [], [], [10], [10, 11, 12], [10, 11, 12]]
