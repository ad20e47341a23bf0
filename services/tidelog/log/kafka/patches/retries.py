"""Makes aiokafka repeat the requests that Kafka's own client repeats.

aiokafka knows only some of the errors that pass by themselves. After any other, a producer fails permanently.
So such an error is replaced with one after which aiokafka looks for the leader or the coordinator again.
"""

from typing import Final

from aiokafka.errors import for_code
from aiokafka.protocol.api import Response

PRODUCE, FETCH, FETCH_OFFSETS, FIND_COORDINATOR, JOIN_GROUP = 0, 1, 9, 10, 11
INIT_PRODUCER_ID, ADD_PARTITIONS, ADD_OFFSETS, END_TRANSACTION, COMMIT_OFFSETS = 22, 24, 25, 26, 28
"""The keys of requests in Kafka's protocol."""

_NOT_LEADER, _NO_COORDINATOR, _NOT_COORDINATOR, _REBALANCING = 6, 15, 16, 27
_RETRIABLE: Final = frozenset(
    {2, 3, 5, 6, 7, 9, 13, 14, 15, 16, 19, 20, 41, 51, 56, 72, 74, 75, 78, 88, 89, 100, 103}
)
"""The codes that the protocol's table of errors marks as retriable, as far as these requests can get them."""
REPEATED: Final = {
    PRODUCE: (_NOT_LEADER, {3, 5, 7, 14, 15, 16, 19, 20, 41, 56}),
    FIND_COORDINATOR: (_NO_COORDINATOR, set()),
    INIT_PRODUCER_ID: (_NOT_COORDINATOR, {14, 15, 51}),
    ADD_PARTITIONS: (_NOT_COORDINATOR, {3, 14, 15, 51}),
    ADD_OFFSETS: (_NOT_COORDINATOR, {14, 15, 51}),
    END_TRANSACTION: (_NOT_COORDINATOR, {14, 15, 51}),
    COMMIT_OFFSETS: (_NOT_COORDINATOR, {3, 7, 14, 15}),
}
"""For each request: the code that aiokafka gets instead, and the other codes after which it retries."""
_BY_PARTITION: Final = {
    PRODUCE: "topics",
    FETCH: "topics",
    ADD_PARTITIONS: "errors",
    COMMIT_OFFSETS: "errors",
}


def error_code(response: Response) -> int:
    """The first error in a response, or 0."""
    fields = response.__dict__
    if response.API_KEY in _BY_PARTITION:
        for _, parts in fields[_BY_PARTITION[response.API_KEY]]:
            for part in parts:
                if part[1]:
                    return int(part[1])
    return int(fields["error_code"]) if "error_code" in fields else 0


def check_group_response(response: Response, group: str) -> None:
    """Raise the refusals that aiokafka's consumer misreads. It then looks for the coordinator again.

    A broker that refuses to tell a group's offsets lists no partition, which aiokafka takes for a new group.
    It also takes a rebalance during a join for a fatal error.
    """
    if response.API_KEY == FETCH_OFFSETS:
        codes = [error_code(response), *(part[3] for _, parts in response.topics for part in parts)]
        if code := next(filter(None, codes), 0):
            raise for_code(_NOT_COORDINATOR if code in _RETRIABLE else code)(group)
    elif response.API_KEY == JOIN_GROUP and response.error_code == _REBALANCING:
        raise for_code(_REBALANCING)(group)


def replace_retriable_errors(response: Response) -> None:
    """Change the response to one of the `REPEATED` requests."""
    substitute, known = REPEATED[response.API_KEY]
    unknown = _RETRIABLE - known
    if response.API_KEY in _BY_PARTITION:
        for _, parts in getattr(response, _BY_PARTITION[response.API_KEY]):
            parts[:] = [
                (number, substitute if code in unknown else code, *rest) for number, code, *rest in parts
            ]
    elif response.error_code in unknown:
        response.error_code = substitute
