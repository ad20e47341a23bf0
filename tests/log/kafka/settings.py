"""Changes a setting of a topic, as an operator does."""

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from tests.log.conformance.cluster import SECONDS
from tests.providers.waiting import wait_until


def set_on_topic(address, topic, name, value):
    admin = AdminClient({"bootstrap.servers": address})
    change = ConfigEntry(name, str(value), incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[change])
    admin.incremental_alter_configs([resource])[resource].result(SECONDS)
    wait_until(lambda: admin.describe_configs([resource])[resource].result(SECONDS)[name].value == str(value))
