"""Roles can be started in any order: they wait for missing services."""

from contextlib import ExitStack
from uuid import uuid4

import pytest
from tests.cli.running import Installation, Process
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker

ROLES = (
    ("worker", "shop:app", "--queues", "greetings"),
    ("projector",),
    ("observe", "shop:app"),
    ("engine",),
)
NO_BROKER = "kafka://127.0.0.1:1"


def start_all(installation: Installation, stack: ExitStack) -> list[Process]:
    return [stack.enter_context(installation.start(*role)) for role in ROLES]


@pytest.mark.long
def test_roles_start_before_init(embedded: Installation, kafka: Broker | GivenBroker) -> None:
    installation = embedded.having(log=f"kafka://{kafka.address}", prefix=f"test-{uuid4().hex}")
    with ExitStack() as stack:
        roles = start_all(installation, stack)
        for role in roles:
            role.expect("Waiting for")
        assert installation.run("init").exit_code == 0
        installation.enqueue("greet", "greetings/a", {"name": "Ann"}, "--timeout", "25")
        assert installation.ended("greetings/a")["state"] == "Succeeded"
        for role in roles:
            role.stop()


@pytest.mark.new_interpreters
def test_a_missing_log_is_named_once_and_a_signal_ends_the_wait(embedded: Installation) -> None:
    with ExitStack() as stack:
        for role in start_all(embedded.having(log=NO_BROKER), stack):
            assert NO_BROKER in role.expect("Waiting for the log")
            role.stop()
            assert [line for line in role.said if "Waiting" not in line and "INFO" not in line] == []
    with embedded.start("engine") as engine:
        engine.expect("Waiting for the log. There is no log")
        engine.stop()
    assert not (embedded.folder / "log.db").exists()


def test_a_projector_waits_for_postgres(installation: Installation) -> None:
    away = installation.having(postgres="postgresql://ann:s3cret@127.0.0.1:1/jobs")
    with away.start("projector") as projector:
        assert "ann@127.0.0.1:1/jobs" in projector.expect("Waiting for Postgres")
        projector.stop()
        assert "s3cret" not in "".join(projector.said)


@pytest.mark.new_interpreters
def test_other_commands_do_not_wait(embedded: Installation) -> None:
    for command in (["init"], ["enqueue", "greet"], ["up", "shop:app"]):
        with embedded.having(log=NO_BROKER).start(*command) as process:
            assert process.end() == 3
            assert process.said[-1].startswith(f"tidelog: {NO_BROKER} ")
            # Only roles log; other commands print one message.
            assert len(process.said) == 1 or command[0] == "up"
