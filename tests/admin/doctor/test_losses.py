"""A loss that an engine notices at its start reaches `doctor`, even if no command follows."""

import pytest
from tests.core.playing import enqueue
from tests.providers.waiting import until
from tests.roles.engine.house import House
from tests.roles.engine.test_shared_log import Broker

from tidelog.admin.doctor.findings import CheckContext, Health
from tidelog.admin.doctor.topics import check_topics


@pytest.mark.parametrize("name", ["commands", "links", "transitions"])
async def test_doctor_fails_for_a_topic_that_was_replaced(name):
    broker = Broker()
    house = await House.build(broker)
    async with house.running():
        await house.ask(enqueue("q/old", command_id="old"))

    async def losses():
        findings = await check_topics(CheckContext(house.log, house.topics, 1))
        return [finding for finding in findings if finding.lost_at is not None]

    topic = getattr(house.topics, name)
    broker.replace(topic)
    async with house.running():
        await until(losses)
    [loss] = await losses()
    assert loss.health is Health.ERROR
    assert f"{topic}[0] was deleted and created again" in loss.message
