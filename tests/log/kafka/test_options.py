"""Options of a Kafka cluster: TLS, SASL and replication."""

import asyncio
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
from tests.log.conformance.cluster import SECONDS, poll_members_until, read_to_end, record, values
from tests.projections.story import Story, batch_of
from tests.providers.kafka_broker import JavaBroker
from tests.providers.kafka_secured import SecuredListener, make_token

from tidelog import Settings
from tidelog.explain.whatif import process
from tidelog.explain.whatif.question import Question
from tidelog.log.address import is_outage
from tidelog.log.kafka.log import KafkaLog
from tidelog.log.kafka.options import KafkaOptions, KafkaReplication, KafkaSecurity, WrongKafkaOptions
from tidelog.log.kafka.tokens import NoToken, tokens_for
from tidelog.log.port import LogUnavailable, TopicSpec
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND
from tidelog_projections.projection import Projection


@pytest.fixture(scope="module")
def secured(java, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredListener]:  # noqa: ARG001
    """A listener with TLS and SASL, which a broker in a container lacks."""
    broker = JavaBroker(tmp_path_factory.mktemp("secured"))
    broker.start()
    yield broker.secured
    broker.stop()


def security(listener: SecuredListener, *, password: str | None = None) -> KafkaSecurity:
    return KafkaSecurity(
        "SASL_SSL",
        ca_file=str(listener.ca_file),
        username=listener.username,
        password=password or listener.password,
    )


def with_tokens(listener: SecuredListener, **more: object) -> KafkaOptions:
    return Settings(
        log=f"kafka://{listener.address}",
        kafka_security_protocol="SASL_SSL",
        kafka_ca_file=str(listener.ca_file),
        kafka_sasl_mechanism="OAUTHBEARER",
        **more,
    ).kafka


@pytest.mark.parametrize("credentials", ["password", "function", "variable"])
async def test_all_clients_use_tls_and_sasl(
    secured: SecuredListener, credentials: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = KafkaOptions(security(secured))
    if credentials == "function":
        options = with_tokens(secured, kafka_sasl_token_provider=make_token)
    elif credentials == "variable":
        (tmp_path / "shop_tokens.py").write_text(f"async def token():\n    return '{make_token()}\\n'")
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(sys, "path", list(sys.path))
        monkeypatch.setenv("TIDELOG_KAFKA_SASL_TOKEN_PROVIDER", "shop_tokens:token")
        options = with_tokens(secured)
    topic = f"topic-{uuid4().hex}"
    async with await KafkaLog.open(secured.address, options) as log:
        await log.create_topics([TopicSpec(topic, 1)])
        await (await log.producer()).append([record(topic, "produced")], timeout=SECONDS)
        await (await log.writer(topic)).append([record(topic, "written")], timeout=SECONDS)
        assert values(await read_to_end(log, topic)) == ["produced", "written"]
        member = await log.join(topic, topic)
        await poll_members_until(lambda: member.assignment == {0}, member)


@pytest.mark.long
async def test_the_process_of_a_what_if_gets_tokens_from_a_lambda(secured, postgres_dsn) -> None:
    calls = []
    settings = Settings(
        log=f"kafka://{secured.address}",
        postgres=postgres_dsn,
        prefix=f"what-if-{uuid4().hex}",
        kafka_security_protocol="SASL_SSL",
        kafka_ca_file=str(secured.ca_file),
        kafka_sasl_mechanism="OAUTHBEARER",
        kafka_sasl_token_provider=lambda: calls.append(1) or make_token(),
    )
    story = Story()
    story.enqueue("mail/1")
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
    async with await KafkaLog.open(secured.address, settings.kafka) as log:
        await log.create_topics(settings.topics.specs(1, 1))
    calls.clear()
    now = wall_clock()
    answer = await process.ask(settings, Question("mail", now - 60 * SECOND, now))
    assert (answer.jobs, bool(calls)) == (0, True)


async def test_a_wrong_password_or_certificate_is_rejected(secured: SecuredListener) -> None:
    untrusted = KafkaSecurity("SASL_SSL", username=secured.username, password=secured.password)
    for options, cause in (
        (security(secured, password="wrong"), r"authentication failed for the user 'ann'.*PASSWORD\.$"),  # noqa: S106 - not a secret
        (security(secured, password=f"{secured.password}\n"), "ends with whitespace"),
        (replace(security(secured), mechanism="SCRAM-SHA-512"), "does not offer SCRAM-SHA-512"),
        (untrusted, "its certificate was not verified"),
    ):
        with pytest.raises(LogUnavailable, match=rf"{secured.address}.*{cause}") as raised:
            await KafkaLog.open(secured.address, KafkaOptions(options))
        assert not is_outage(raised.value)


@pytest.mark.parametrize(
    ("provider", "error", "match"),
    [
        (lambda: make_token(-3_600), LogUnavailable, "the broker rejected its token with .*invalid_token"),
        (lambda: {}["token"], LogUnavailable, "token provider .* failed: it raised KeyError"),
        (lambda: ("secret", 900), LogUnavailable, "failed: it returned a tuple, not the token as a str"),
        ("nowhere:token", WrongKafkaOptions, "'nowhere:token' cannot be imported: ModuleNotFoundError"),
        ("os:sep", WrongKafkaOptions, "'os:sep' is a str, not a function"),
    ],
)
async def test_an_expired_token_or_a_failing_provider_is_an_error(secured, provider, error, match) -> None:
    with pytest.raises(error, match=match) as raised:
        await KafkaLog.open(secured.address, with_tokens(secured, kafka_sasl_token_provider=provider))
    assert not is_outage(raised.value)


async def test_a_failed_sign_in_closes_its_socket_without_waiting_for_the_broker(secured) -> None:
    """A broker must answer the end of TLS. This one is silent from the moment that a token is needed."""
    host, port = secured.address.rsplit(":", 1)
    is_silent, closed = threading.Event(), asyncio.Event()

    async def pass_on(source, target):
        with suppress(ConnectionError):
            while data := await source.read(65_536):
                if not is_silent.is_set():
                    target.write(data)
        target.close()

    async def forward(from_client, to_client):
        from_broker, to_broker = await asyncio.open_connection(host, port)
        await asyncio.gather(pass_on(from_client, to_broker), pass_on(from_broker, to_client))
        closed.set()

    async with await asyncio.start_server(forward, "127.0.0.1") as server:
        address = f"{host}:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(LogUnavailable, match="it returned a NoneType"):
            await KafkaLog.open(address, with_tokens(secured, kafka_sasl_token_provider=is_silent.set))
        await asyncio.wait_for(closed.wait(), 10)  # asyncio itself gives up after 30 s


async def test_the_error_of_a_token_provider_has_no_secret(tmp_path, monkeypatch) -> None:
    message = "401 for https://idp.example/token?client_secret=hunter2"

    def provider() -> str:
        raise ConnectionError(message)

    (tmp_path / "failing_tokens.py").write_text(f"raise ConnectionError({message!r})")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    for each in (provider, "failing_tokens:token"):
        options = KafkaSecurity("SASL_SSL", mechanism="OAUTHBEARER", token_provider=each)
        with pytest.raises((NoToken, WrongKafkaOptions), match="ConnectionError: 401 for") as raised:
            await tokens_for(options).token()
        assert "hunter2" not in "".join(traceback.format_exception(raised.value))


async def test_invalid_tls_files_are_named(tmp_path: Path) -> None:
    nonsense = tmp_path / "ca.pem"
    nonsense.write_text("nonsense")
    for file in (str(nonsense), str(tmp_path / "missing.pem")):
        with pytest.raises(WrongKafkaOptions, match=file):
            await KafkaLog.open("127.0.0.1:1", KafkaOptions(KafkaSecurity("SSL", ca_file=file)))


def test_incomplete_credentials_are_rejected() -> None:
    with pytest.raises(WrongKafkaOptions, match="SASL_SSL needs a user name and a password"):
        KafkaSecurity("SASL_SSL", username="ann")
    with pytest.raises(WrongKafkaOptions, match=r"'key\.pem' needs its certificate"):
        KafkaSecurity("SSL", key_file="key.pem")
    assert "sesame" not in repr(KafkaSecurity("SASL_SSL", username="ann", password="open sesame"))  # noqa: S106 - as above


async def test_large_batches_are_compressed_unless_the_setting_says_none(kafka_address: str) -> None:
    topic, sizes = f"topic-{uuid4().hex}", []
    settings = [{}, *({"kafka_compression": name} for name in ("ZSTD", "lz4", "snappy", "none"))]
    for partition, setting in enumerate(settings):
        options = Settings(log=f"kafka://{kafka_address}", **setting).kafka
        async with await KafkaLog.open(kafka_address, options) as log:
            await log.create_topics([TopicSpec(topic, len(settings))])
            for appender in (await log.producer(), await log.writer(topic)):
                await appender.append([record(topic, "x" * 1_000, partition=partition)] * 50, timeout=SECONDS)
            assert values(await read_to_end(log, topic, partition)) == ["x" * 1_000] * 100
            sizes = await log.partition_bytes(topic)
    assert [size < 10_000 for size in sizes] == [True, True, True, True, False]
    assert sizes[0] != sizes[1]


@pytest.mark.parametrize(
    ("asked", "brokers", "used"),
    [
        (KafkaReplication(), 1, (1, 1)),
        (KafkaReplication(), 2, (2, 1)),
        (KafkaReplication(), 3, (3, 2)),
        (KafkaReplication(), 9, (3, 2)),
        (KafkaReplication(factor=5), 9, (5, 4)),
        (KafkaReplication(min_insync=1), 3, (3, 1)),
    ],
)
def test_replication_depends_on_the_number_of_brokers(
    asked: KafkaReplication, brokers: int, used: tuple[int, int]
) -> None:
    assert asked.for_brokers(brokers) == used


@pytest.mark.parametrize(
    ("asked", "match"),
    [
        (KafkaReplication(factor=4), "replication factor is 4, but the cluster has 3"),
        (KafkaReplication(factor=0), "Set it to 1 to 3"),
        (KafkaReplication(min_insync=4), "min.insync.replicas is 4, but the replication factor is 3"),
    ],
)
def test_impossible_replication_is_rejected(asked: KafkaReplication, match: str) -> None:
    with pytest.raises(WrongKafkaOptions, match=match):
        asked.for_brokers(3)
