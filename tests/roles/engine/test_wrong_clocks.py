"""The clock of an engine's host disagrees with that of the log's server."""

import pytest
from aiokafka.errors import IncompatibleBrokerVersion
from tests.at_work import at_work
from tests.core.playing import claim, enqueue
from tests.log.conformance.cluster import WallClock, read_to_end
from tests.providers.waiting import until
from tests.roles.engine.house import House

from tidelog.log.kafka.patches.requests import DESCRIBE_TRANSACTIONS
from tidelog.roles.engine import checked_clock
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, format_instant, from_seconds, parse_instant

HOUR = 3_600
YEAR = 365 * 24 * HOUR
on_real_logs = pytest.mark.parametrize("cluster", ["postgres", "kafka"], indirect=True)
on_kafka = pytest.mark.parametrize("cluster", ["kafka"], indirect=True)


@pytest.fixture
def host(house):
    clock = WallClock()
    house.clock = lambda: from_seconds(clock())
    return clock


@pytest.fixture
def server(house):
    """The clock of the server, for an engine on `house.log`."""

    async def server_time(_):
        return from_seconds(clock())

    clock, house.log.server_time = WallClock(), server_time
    return clock


def in_seconds(seconds):
    return format_instant(wall_clock() + seconds * SECOND)


async def hours_ahead(house, key):
    """Enqueue a job, and return the error of the partition's time."""
    await house.ask(enqueue(f"q/{key}", command_id=key))
    await house.until_step(f"enqueued q/{key}")
    return round((parse_instant((await house.transitions())[-1]["at"]) - wall_clock()) / SECOND / HOUR)


@on_real_logs
@pytest.mark.parametrize("jump", [YEAR, -YEAR])
async def test_a_jump_is_not_believed_even_after_a_restart(house, host, caplog, jump):
    async with house.running():
        assert await hours_ahead(house, "a") == 0
        await house.ask(claim("q", "w", lease_seconds=HOUR, command_id="claim"))
        assert "clock" not in caplog.text
        host.advance(jump)
        assert await hours_ahead(house, "b") == 0
        assert caplog.text.count("goes by the server's clock") == 1
    async with house.running():
        assert await hours_ahead(house, "c") == 0
        host.advance(-jump)
        assert await hours_ahead(house, "d") == 0
    assert "lease_expired q/a" not in await house.steps()
    assert "half speed" not in caplog.text


@on_real_logs
async def test_a_new_partition_does_not_begin_in_the_future(house, host):
    host.advance(YEAR)
    async with house.running():
        assert await hours_ahead(house, "a") == 0


@pytest.mark.usefixtures("host")
async def test_a_new_partition_does_not_follow_a_server_that_is_hours_behind(house, server):
    server.advance(-14 * HOUR)
    async with house.running(house.log):
        assert await hours_ahead(house, "a") == 0


async def test_a_laptop_wakes(house, host, server, caplog):
    async with house.running(house.log):
        assert await hours_ahead(house, "a") == 0
        host.advance(14 * HOUR)
        server.advance(14 * HOUR)
        assert await hours_ahead(house, "b") == 14
    assert "clock" not in caplog.text


async def test_a_laptop_wakes_before_the_clock_of_its_virtual_machine(house, host, server, monkeypatch):
    monkeypatch.setattr(checked_clock, "_RECHECK_INTERVAL", 0)
    async with house.running(house.log):
        host.advance(14 * HOUR)
        assert await hours_ahead(house, "a") == 0
        await house.ask(claim("q", "w", lease_seconds=0.01, command_id="claim"))
        await house.until_step("lease_expired q/a")
        server.advance(14 * HOUR)
        assert await hours_ahead(house, "b") == 14


@pytest.mark.usefixtures("host")
@pytest.mark.parametrize("jump", [YEAR, -YEAR])
async def test_a_jump_of_the_servers_clock_changes_nothing(house, server, caplog, jump):
    async with house.running(house.log):
        assert await hours_ahead(house, "a") == 0
    server.advance(jump)
    async with house.running(house.log):
        assert await hours_ahead(house, "b") == 0
    assert "goes by the host's clock" in caplog.text
    assert "half speed" not in caplog.text


@on_real_logs
@pytest.mark.parametrize("error", [1_200, -1_200, YEAR])
async def test_an_engine_with_a_wrong_clock_takes_over_and_moves_no_job(house, host, error):
    async with house.running():
        await house.ask(enqueue("q/delayed", due_time=in_seconds(900), command_id="delayed"))
    host.advance(error)
    async with house.running():
        await house.ask(enqueue("q/code", deadline=in_seconds(300), command_id="code"))
        await house.ask(claim("q", "w", max_jobs=2, command_id="claim"))
        await house.until_step("leased q/code")
    assert await house.steps() == ["enqueued q/delayed", "enqueued q/code", "leased q/code"]
    assert abs(parse_instant((await house.transitions())[-1]["at"]) - wall_clock()) < 45 * SECOND


@on_kafka
async def test_records_get_the_time_of_the_clock_that_is_believed(house, host, server):
    """aiokafka takes this process's real time, which after the jump is that of the wrong clock."""
    host.advance(-2 * HOUR)
    server.advance(-2 * HOUR)
    async with house.running(house.log):
        host.advance(2 * HOUR)
        assert await hours_ahead(house, "a") == -2
    for topic in (house.topics.transitions, house.topics.state):
        last = (await read_to_end(house.log, topic))[-1]
        assert abs(last.written_at / 1_000 - server()) < 45


@on_kafka
async def test_a_broker_that_does_not_tell_its_time_still_refuses_a_jump(house, caplog, monkeypatch):
    """The jump is corrected before the next commit."""

    def unknown_request(*_):
        raise IncompatibleBrokerVersion

    monkeypatch.setattr(DESCRIBE_TRANSACTIONS, "prepare", unknown_request)
    errors = []
    house.clock = lambda: wall_clock() + (errors.pop() if errors else 0)
    async with house.running():
        errors += [YEAR * SECOND] * 20
        await until(lambda: not errors)
        assert await hours_ahead(house, "a") == 0
    assert caplog.text.count("cannot compare its clock") == 1
    assert "Check NTP on this host and on the brokers" in caplog.text


@on_kafka
async def test_a_healthy_engine_takes_over_from_one_whose_times_kafka_refuses(house, host, caplog):
    """A new partition follows a host that is some hours ahead."""
    host.advance(2 * HOUR)
    healthy = await house.engine()
    healthy.clock = wall_clock
    async with at_work(await house.engine()):
        await until(lambda: "leaves it to any other engine" in caplog.text)
        async with at_work(healthy):
            assert await hours_ahead(house, "a") == 0


@pytest.mark.parametrize("lag", [HOUR, 2 * HOUR])
async def test_a_restart_after_a_pause_does_not_switch_to_a_server_that_was_behind(house, host, server, lag):
    server.advance(-lag)
    for hours in (0, 8):
        host.advance(hours * HOUR)
        server.advance(hours * HOUR)
        async with house.running(house.log):
            assert await hours_ahead(house, str(hours)) == hours


@pytest.mark.parametrize("idle_seconds", [0, HOUR])
@pytest.mark.parametrize("error", [-1_800, -90, 90])
async def test_idle_and_busy_partitions_keep_a_healthy_hosts_clock(
    house, host, server, caplog, error, idle_seconds
):
    async with house.running(house.log):
        await hours_ahead(house, "a")
    host.advance(idle_seconds)
    server.advance(idle_seconds + error)
    async with house.running(house.log):
        await hours_ahead(house, "b")
    assert abs(parse_instant((await house.transitions())[-1]["at"]) / SECOND - host()) < 45
    assert "goes by the host's clock" in caplog.text
    assert (" early." if error < 0 else " late.") in caplog.text


@pytest.mark.parametrize("busy", [["far", "work"], ["far"], []], ids=["busy", "idle", "all-idle"])
@pytest.mark.parametrize("error", [1_800, -1_800], ids=["ahead", "behind"])
@pytest.mark.parametrize("wrong", ["host", "server"])
async def test_a_wrong_clock_at_a_takeover_moves_no_job(cluster, wrong, error, busy):
    """The queue `work` is in the first partition, and `far` in the second."""
    house, true, errors = await House.build(cluster, partitions=2), WallClock(), {"host": 0, "server": 0}

    async def server_time(_):
        return from_seconds(true() + errors["server"])

    house.clock, house.log.server_time = lambda: from_seconds(true() + errors["host"]), server_time
    in_20_minutes = format_instant(from_seconds(true() + 2 * HOUR + 1_200))
    async with house.running(house.log):
        await house.ask(enqueue("work/reminder", due_time=in_20_minutes, command_id="reminder"))
        await house.ask(enqueue("work/offer", deadline=in_20_minutes, command_id="offer"))
        true.advance(2 * HOUR)
        for queue in busy:
            await house.ask(enqueue(f"{queue}/before", command_id=f"{queue}-before"))
    errors[wrong] = error
    for restart in ("at once", "after a pause"):
        async with house.running(house.log):
            for partition, queue in enumerate(["work", "far"]):
                await house.ask(enqueue(f"{queue}/{restart[:2]}", command_id=f"{queue}-{restart[:2]}"))
                at = parse_instant((await house.transitions(partition))[-1]["at"])
                assert abs(at / SECOND - true()) < 45, (queue, restart)
        true.advance(300)
    assert {event["type"] for event in await house.transitions()} == {"enqueued"}


async def test_a_last_owner_that_was_slightly_ahead_does_not_vouch_for_a_fast_server(
    house, host, server, caplog
):
    """A host that is 62 s behind reads the same two times, 58 s after the last decision."""
    host.advance(4)
    async with house.running(house.log):
        await hours_ahead(house, "a")
    host.advance(-4)
    server.advance(62)
    async with house.running(house.log):
        await hours_ahead(house, "b")
    assert "goes by the host's clock" in caplog.text


async def test_an_idle_engine_with_a_wrong_clock_leaves_no_time_behind(house, host, server):
    async with house.running(house.log):
        await hours_ahead(house, "a")
    server.advance(300)
    host.advance(300 + 2_400)
    async with house.running(house.log):
        pass
    host.advance(-2_400)
    async with house.running(house.log):
        assert await hours_ahead(house, "b") == 0


async def test_a_pause_as_long_as_the_servers_known_lag_does_not_vouch_for_the_server(house, host, server):
    server.advance(-2_400)
    async with house.running(house.log):
        await hours_ahead(house, "a")
    host.advance(2_400)
    server.advance(2_410)
    async with house.running(house.log):
        assert await hours_ahead(house, "b") == 1


@pytest.mark.usefixtures("server")
async def test_the_warning_says_what_is_late_while_a_slow_server_is_followed(house, host, caplog):
    async with house.running(house.log):
        await hours_ahead(house, "a")
        host.advance(8 * HOUR + 5.5 * 60)
        await hours_ahead(house, "b")
    assert "goes by the server's clock" in caplog.text
    assert "schedules, due times, deadlines and the delays of clients are 8 h 5 min late" in caplog.text
