"""The function `tidelog.enqueue`, as applications in any language call it."""

import json
from datetime import datetime, timedelta

import asyncpg
import pytest
from tests.log.conformance.cluster import SECONDS, read_to_end

from tidelog.log.port import TopicPartition
from tidelog.log.postgres.log import PostgresLog
from tidelog.log.postgres.outbox import Outbox
from tidelog.log.topics import Topics
from tidelog.roles.projector import rebuild
from tidelog_events.commands import Enqueue
from tidelog_events.identity import partition_of
from tidelog_events.retry import RetryPolicy
from tidelog_projections.projection import Projection

WRONG = {
    "'', '1'": "wire_name is missing",
    "repeat('x', 129)": "wire_name has 129 characters; at most 128",
    "'x', to_json(repeat('ü', 32768))": "payload has 65538 bytes",
    "'x', queue => 'a b'": "queue is 'a b'; it must be 1 to 100 characters of A-Z",
    "'x', queue => 'a' || chr(10)": "queue is",
    "'x', key => 'ü'": "key is 'ü'; it must be 1 to 100 characters of A-Z",
    "'x', due_time => 'infinity'": "due_time is infinity",
    "'x', parents => '{invoice}'": "parents is '{invoice}'; it must have job ids",
    "'x', mode => 'Sometimes'": "mode is 'Sometimes'; it must be OnSuccess",
    "'x', tags => '{}'": "tags must be a JSON array",
    "'x', tags => '[{\"a\": 1}]'": "each tag must be a string",
    "'x', tags => '[\"\"]'": "each tag must be a string",
    "'x', max_attempts => 0": "max_attempts is 0; it must be 1 to 1000",
    "'x', delays => '{1, NaN}'": "delays is '{1,NaN}'; it must have 1 to 20 numbers",
    "'x', command_id => 'a' || chr(7)": "command_id must have at most 100 characters",
    "'x', priority => 5": "priority is 5; it must be 0 to 4",
    "'x', on_conflict => 'replace'": (
        "on_conflict is 'replace'; it must be Reject, Replace or ReplaceHalfDone"
    ),
    "'x', signal => '\"paid\"'": "signal must be an object",
    "'x', batch => true, parents => '{default/a}'": "a batch waits only for its members",
    "'x', member_of => 'images/report'": "member_of is 'images/report'; it must be another job",
    "'x', member_of => 'default/a', on_conflict => 'Replace'": "member_of cannot be combined",
    "'x', signal => '{\"key\": 42}'": "signal must be an object",
    '\'x\', signal => \'{"key": "paid", "timeout": null}\'': "signal must be an object",
    "'x', signal => '{\"timeout_seconds\": 0}'": "signal must be an object",
    "'x', signal => '{\"key\": \"\"}'": "concurrency_key, unique_key and the key of a signal must have",
    "'x', unique_key => repeat('ü', 256)": "concurrency_key, unique_key and the key of a signal",
    "'x', concurrency_key => 'a' || chr(10)": "concurrency_key, unique_key and the key of a signal",
    "'x', order_key => ''": "order_key must have 1 to 255 characters",
    "'x', order_key => 'a', batch => true": "order_key cannot be combined with parents, batch",
    "'x', member_of => 'default/a', on_conflict => 'ReplaceHalfDone'": "member_of cannot be combined",
    "'x', order_key => 'a', on_conflict => 'ReplaceHalfDone'": "order_key cannot be combined",
    "'x', expires_in => 'NaN'": "expires_in is NaN; it must be more than 0",
    "'x', deadline => 'infinity'": "deadline is infinity",
    "'x', expires_in => 1, deadline => now()": "expires_in cannot be combined with a deadline",
    "'x', debounce => '15'": "debounce must be an object",
    """'x', debounce => '{"key": "a", "quiet_seconds": 1}'""": "debounce must be an object",
    """'x', debounce => '{"key": "a", "quiet_seconds": 2, "at_most_seconds": 1}'""": "debounce must be",
    """'x', debounce => '{"key": 1, "quiet_seconds": 1, "at_most_seconds": 1}'""": "debounce must be",
    """'x', debounce => '{"key": "a", "quiet_seconds": [1], "at_most_seconds": 1}'""": "debounce must be",
    """'x', debounce => '{"key": "", "quiet_seconds": 1, "at_most_seconds": 1}'""": "the key of the debounce",
    """'x', debounce => '{"key": "a", "quiet_seconds": 1, "at_most_seconds": 1}', due_time => now()""": (
        "debounce cannot be combined"
    ),
    "'x', max_expiries => -1": "max_expiries is -1; it must be 0 to 1000",
    "'x', tags => ('[' || repeat(' ', 2000000) || ']')::json": "its arguments have 20000",
    "'x', tags => to_json(array_fill('a'::text, '{300000}'))": "its arguments have 12000",
    "'x', parents => array_fill('a/b'::text, '{200000}')": "its command has 1200",
    "'x', signal => ('{' || repeat(' ', 2000000) || '}')::json": "its arguments have 20000",
    """'x', ('{' || repeat('"a":1,', 170000) || '"a":1}')::json""": "its command has 1020",
    "'x', ('[' || repeat(' ', 4000000) || ']')::json": "payload has 4000002 bytes",
}
"""Arguments, and what the error says."""


async def test_wrong_arguments_are_rejected_at_once(outbox_dsn: str) -> None:
    connection = await asyncpg.connect(outbox_dsn)
    for arguments, complaint in WRONG.items():
        with pytest.raises(asyncpg.InvalidParameterValueError) as raised:
            await connection.execute(f"SELECT tidelog.enqueue({arguments})")
        assert f"the job cannot be enqueued: {complaint}" in str(raised.value)
    # At the limit, with spaces and escapes that do not count.
    await connection.execute(
        r"""SELECT tidelog.enqueue('x', ('[ "' || repeat('\u00fc', 32766) || '" ]')::json)"""
    )
    await connection.close()


async def test_a_command_has_a_policy_only_if_it_is_given_and_expires_after_the_call(
    outbox_dsn: str, topics: Topics
) -> None:
    connection = await asyncpg.connect(outbox_dsn)
    before = await connection.fetchval("SELECT clock_timestamp()")
    for arguments in (
        "expires_in => 60",
        "max_attempts => 10",
        "delays => '{1}', expires_in => 5, due_time => now()",
    ):
        await connection.execute(f"SELECT tidelog.enqueue('x', {arguments})")
    after = await connection.fetchval("SELECT clock_timestamp()")
    await connection.close()
    commands = []

    async def collect(records) -> None:
        commands.extend(json.loads(value) for _, value, _ in records)

    async with await Outbox.open(outbox_dsn, topics.commands) as outbox:
        await outbox.forward(collect)
    assert [(command.get("retry"), command.get("expires_in")) for command in commands] == [
        (None, None),
        ({"max_attempts": 10}, None),
        ({"max_attempts": 10, "delays": [1]}, 5),
    ]
    assert before <= datetime.fromisoformat(commands[0]["deadline"]) - timedelta(seconds=60) <= after


async def test_queues_have_the_partitions_of_kafka(postgres_dsn: str) -> None:
    topics, queues = Topics(), ["q" * length for length in range(1, 12)] + ["a.b-c_D9", "default"]
    async with await PostgresLog.open(postgres_dsn) as log:
        await log.create_topics(topics.specs(partitions=12))
        connection = await asyncpg.connect(postgres_dsn)
        await connection.execute("SELECT tidelog.enqueue('x', queue => q) FROM unnest($1::text[]) q", queues)
        await connection.close()
        found = {
            (record.key or b"").decode(): partition
            for partition in range(12)
            for record in await read_to_end(log, topics.commands, partition)
        }
    assert found == {queue: partition_of(queue, 12) for queue in queues}


async def test_a_long_transaction_delays_only_its_own_jobs(postgres_dsn: str) -> None:
    """A reader gets the others at once, and those of the long one when it commits."""
    topics = Topics()
    async with await PostgresLog.open(postgres_dsn) as log:
        await log.create_topics(topics.specs(partitions=1))
        reader = await log.reader({TopicPartition(topics.commands, 0): 0})
        slow, fast = await asyncpg.connect(postgres_dsn), await asyncpg.connect(postgres_dsn)
        transaction = slow.transaction()
        await transaction.start()
        await slow.execute("SELECT tidelog.enqueue('slow')")
        for _ in range(3):
            await fast.execute("SELECT tidelog.enqueue('fast')")
            (record,) = await reader.read(max_records=10, timeout=SECONDS)
            assert b'"fast"' in (record.value or b"")
        await transaction.commit()
        (record,) = await reader.read(max_records=10, timeout=SECONDS)
        assert b'"slow"' in (record.value or b"")
        await slow.close()
        await fast.close()


async def test_a_role_may_only_enqueue(outbox_dsn: str, topics: Topics) -> None:
    """The function has the rights of its owner, so it must not use tables that the caller made."""
    owner = await asyncpg.connect(outbox_dsn)
    await owner.execute("DROP ROLE IF EXISTS tidelog_test_shop; CREATE ROLE tidelog_test_shop")
    await owner.execute("GRANT USAGE ON SCHEMA tidelog TO tidelog_test_shop")
    await owner.execute("SET ROLE tidelog_test_shop")
    with pytest.raises(asyncpg.InsufficientPrivilegeError, match="function enqueue"):
        await owner.execute("SELECT tidelog.enqueue('x')")
    await owner.execute("RESET ROLE; GRANT EXECUTE ON FUNCTION tidelog.enqueue TO tidelog_test_shop")
    await owner.execute("SET ROLE tidelog_test_shop")
    await owner.execute(
        "CREATE TEMP TABLE records (partition_id integer, id bigint, appended_at bigint,"
        " is_compacted boolean, key bytea, value bytea, headers bytea)"
    )
    await owner.execute("SELECT tidelog.enqueue('x')")
    assert await owner.fetchval("SELECT count(*) FROM pg_temp.records") == 0
    with pytest.raises(asyncpg.InsufficientPrivilegeError, match="schema tidelog_log"):
        await owner.execute("SELECT FROM tidelog_log.records")
    await owner.execute("RESET ROLE; DROP OWNED BY tidelog_test_shop; DROP ROLE tidelog_test_shop")
    await owner.close()
    async with await Outbox.open(outbox_dsn, topics.commands) as outbox:
        assert (await outbox.status()).jobs == 1


async def test_every_field_of_a_job_is_a_parameter(outbox_dsn: str) -> None:
    connection = await asyncpg.connect(outbox_dsn)
    parameters = await connection.fetchval(
        "SELECT proargnames FROM pg_proc WHERE oid = 'tidelog.enqueue'::regproc"
    )
    await connection.close()
    fields = {*Enqueue.__struct_fields__, *RetryPolicy.__struct_fields__}
    # Only schedules set `schedule_id`, and nobody gets a reply. The last three travel in a header.
    others = {"job_id", "retry", "schedule_id", "reply_to", "provisional", "complete", "unvalidated"}
    assert {*parameters} == fields - others | {"key", "prefix"}


async def test_an_upgrade_replaces_the_function(outbox_dsn: str, topics: Topics) -> None:
    """Callers of the earlier release continue, with their rights."""
    connection = await asyncpg.connect(outbox_dsn)
    await connection.execute(
        "DROP FUNCTION tidelog.enqueue; DELETE FROM tidelog_log.schema_version WHERE version > 2;"
        " CREATE FUNCTION tidelog.enqueue(wire_name text, payload json DEFAULT 'null',"
        " queue text DEFAULT NULL, key text DEFAULT NULL) RETURNS text"
        " LANGUAGE sql AS 'SELECT NULL'; REVOKE EXECUTE ON FUNCTION tidelog.enqueue FROM PUBLIC;"
        " GRANT EXECUTE ON FUNCTION tidelog.enqueue TO pg_monitor WITH GRANT OPTION"
    )
    statement = await connection.prepare("SELECT tidelog.enqueue('x', '1')")
    assert await statement.fetchval() is None
    async with await Outbox.open(outbox_dsn, topics.commands, create=True) as outbox:
        assert await statement.fetchval() is not None
        assert (await outbox.status()).jobs == 1
    for role, may_grant in (("pg_monitor", True), ("pg_signal_backend", False)):
        assert may_grant is await connection.fetchval(
            "SELECT has_function_privilege($1, 'tidelog.enqueue'::regproc, 'EXECUTE WITH GRANT OPTION')", role
        )
    await connection.close()


async def test_an_upgrade_spares_a_function_of_the_user_with_the_same_name(
    outbox_dsn: str, topics: Topics
) -> None:
    connection = await asyncpg.connect(outbox_dsn)
    await connection.execute(
        "DELETE FROM tidelog_log.schema_version WHERE version > 2;"
        " CREATE FUNCTION tidelog.enqueue(order_id integer) RETURNS text RETURN 'of the user'"
    )
    async with await Outbox.open(outbox_dsn, topics.commands, create=True):
        assert await connection.fetchval("SELECT tidelog.enqueue(7)") == "of the user"
    await connection.close()


async def test_the_function_survives_the_projection(postgres_dsn: str) -> None:
    """Its schema is derived from the log, so a rebuild replaces it, and people may drop it."""
    topics = Topics()
    async with (
        await PostgresLog.open(postgres_dsn) as log,
        await Projection.connect(postgres_dsn, migrate=True) as projection,
    ):
        await log.create_topics(topics.specs(partitions=1))
        connection = await asyncpg.connect(postgres_dsn)
        await connection.execute("GRANT EXECUTE ON FUNCTION tidelog.enqueue TO pg_monitor")
        await rebuild(log, topics, projection)
        assert await connection.fetchval(
            "SELECT has_function_privilege('pg_monitor', 'tidelog.enqueue'::regproc, 'EXECUTE')"
        )
        await connection.execute("SELECT tidelog.enqueue('after-rebuild')")
        await connection.execute("DROP SCHEMA tidelog CASCADE")
        async with await PostgresLog.open(postgres_dsn):
            await connection.execute("SELECT tidelog.enqueue('after-drop')")
        await connection.close()
        assert len(await read_to_end(log, topics.commands)) == 2
