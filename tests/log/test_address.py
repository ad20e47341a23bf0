"""Opening a log by its address."""

import sys

import pytest

from tidelog.log.address import UnusableAddress, open_log
from tidelog.log.port import LogUnavailable


@pytest.mark.parametrize("address", ["", "log.db", "redis://host", "embedded:", "memory:", "/var/log"])
async def test_wrong_addresses_are_rejected(address: str) -> None:
    with pytest.raises(UnusableAddress, match=rf"'{address}.*[Uu]se"):
        await open_log(address)


@pytest.mark.parametrize(
    "address", ["kafka:", "kafka://", "kafka:broker:9092", "kafka://broker", "kafka://a:1,b"]
)
async def test_a_kafka_address_needs_host_and_port_of_each_broker(address: str) -> None:
    with pytest.raises(UnusableAddress, match=rf"'{address}'.*kafka://host:port"):
        await open_log(address)


@pytest.mark.parametrize("address", ["kafka://u:secret@a:1", "mysql://u:secret@db", "kafka://u:secret/a:1"])
async def test_a_wrong_address_with_a_password_is_not_quoted(address: str) -> None:
    with pytest.raises(UnusableAddress, match=r"^The log address is wrong.*kafka://host:port"):
        await open_log(address)


async def test_an_unreachable_broker_is_named() -> None:
    with pytest.raises(LogUnavailable, match=r"kafka://127\.0\.0\.1:1 .*Check that the brokers are running"):
        await open_log("kafka://127.0.0.1:1")


async def test_a_missing_aiokafka_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in [name for name in sys.modules if name.startswith("tidelog.log.kafka.")]:
        monkeypatch.delitem(sys.modules, module)
    monkeypatch.setitem(sys.modules, "aiokafka", None)
    with pytest.raises(UnusableAddress, match=r"pip install '\.\[kafka\]'"):
        await open_log("kafka://127.0.0.1:1")
