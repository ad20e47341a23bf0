"""The typed topic for Faust agents."""

import pytest
from tests.events.samples import LIFE

from tidelog.observer.faust import NeedsKafka, TransitionCodec, faust_app
from tidelog.settings import Settings
from tidelog_events.codec import encode_transition


def test_a_record_is_a_transition() -> None:
    assert TransitionCodec().loads(encode_transition(LIFE[0])) == LIFE[0]
    with pytest.raises(TypeError, match="only engines write"):
        TransitionCodec().dumps(LIFE[0])


@pytest.mark.parametrize(
    ("record", "warning"),
    [
        (b"{", "Skipped a record"),
        (b'{"type": "enqueued", "version": 2}', "version 2"),
        (b'{"type": "new"}', ""),
    ],
)
def test_a_record_that_cannot_be_read_is_none(
    record: bytes, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert TransitionCodec().loads(record) is None
    assert warning in caplog.text


def test_the_embedded_log_is_rejected() -> None:
    with pytest.raises(NeedsKafka, match="kafka://host:port"):
        faust_app(Settings(log="embedded:postgres"), "alarms")


async def test_faust_gets_the_sasl_extensions() -> None:
    settings = Settings(
        log="kafka://127.0.0.1:1",
        kafka_security_protocol="SASL_SSL",
        kafka_sasl_mechanism="OAUTHBEARER",
        kafka_sasl_token_provider=str,
        kafka_sasl_extensions="logicalCluster=lkc-1",
    )
    tokens = faust_app(settings, "alarms").conf.broker_credentials.oauth_cb
    assert tokens.extensions() == {"logicalCluster": "lkc-1"}
