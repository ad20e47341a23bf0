"""What brokers answer when they refuse a request, and which setting causes it.

aiokafka repeats a request after a retriable answer, without a limit. Its caller only sees a timeout, which
looks like a network fault. So the client remembers the last answer.
"""

from typing import Final, NamedTuple

from aiokafka import errors
from aiokafka.client import CoordinationType

_TOO_FEW_REPLICAS: Final = (
    "Fewer replicas are in sync than min.insync.replicas of the topic demands. Start the missing brokers;"
    " `tidelog doctor` names the partitions."
)
_ADVICE: Final[dict[type[BaseException], str]] = {
    errors.NotEnoughReplicasError: _TOO_FEW_REPLICAS,
    errors.NotEnoughReplicasAfterAppendError: _TOO_FEW_REPLICAS,
    errors.InvalidSessionTimeoutError: (
        "Set TIDELOG_KAFKA_SESSION_TIMEOUT to a value between the brokers' group.min.session.timeout.ms and"
        " group.max.session.timeout.ms."
    ),
    errors.InvalidTimestampError: (
        "The time of a record is further from the broker's clock than the topic's"
        " message.timestamp.after.max.ms or message.timestamp.before.max.ms allows. Check NTP on this host"
        " and on the brokers."
    ),
    errors.InvalidTransactionTimeout: "Raise the brokers' transaction.max.timeout.ms to 60000 or more.",
}
_NO_COORDINATOR: Final = {
    CoordinationType.GROUP: (
        "The cluster has no group coordinator. Check that as many brokers are running as their"
        " offsets.topic.replication.factor demands (3 by default)."
    ),
    CoordinationType.TRANSACTION: (
        "The cluster has no transaction coordinator. Check that as many brokers are running as their"
        " transaction.state.log.replication.factor and transaction.state.log.min.isr demand (3 and 2 by"
        " default)."
    ),
}


class BrokerAnswer(NamedTuple):
    """The name of an error in Kafka's protocol, and what to do about it."""

    name: str
    advice: str

    @classmethod
    def of(cls, code: int, coordinator: int | None = None) -> BrokerAnswer:
        """Explain an error code. `coordinator` is the kind of coordinator that was looked up."""
        error = errors.for_code(code)
        advice = _ADVICE.get(error, "Look at the brokers' logs if this lasts.")
        if coordinator is not None and error is errors.GroupCoordinatorNotAvailableError:
            advice = _NO_COORDINATOR[coordinator]
        return cls(getattr(error, "message", None) or f"error {code}", advice)

    def __str__(self) -> str:
        return f"The broker's last answer was {self.name}. {self.advice}"


def known_answer(error: BaseException | None) -> BrokerAnswer | None:
    """The explanation of an error that a setting causes."""
    for kind in _ADVICE:
        if isinstance(error, kind):
            return BrokerAnswer.of(kind.errno)  # type: ignore[attr-defined] # aiokafka ships no types
    return None
