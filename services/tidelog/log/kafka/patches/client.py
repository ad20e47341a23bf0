"""The network client that replaces aiokafka's own in each producer and consumer.

A host that loses its power or its network sends no reset: its connections stay open, and nothing comes back.
Kafka notices that within about ten seconds, elects other leaders, and no longer lists the broker. A client
here follows within about two seconds, because:

- A request that any broker can answer never depends on one. If the first is slow, the next is asked as well.
- While a broker keeps a request or a new connection waiting, the client reloads the metadata every second. If
  the broker is no longer listed, everything that waits for it fails, and aiokafka retries at the new leader.

So a broker that is only slow keeps its connections for the whole request timeout.

An idle reader sends few requests, because its fetches wait long. But aiokafka has one fetch at a time for
each broker, and Kafka answers the requests of a connection in order. So a fetch waits long only while it asks
for all that the reader wants from that broker, and other requests take a second connection meanwhile.
"""

import asyncio
import logging
import random
import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import suppress
from copy import copy
from functools import partial
from math import inf
from operator import itemgetter
from typing import Any, Final, TypeAlias, cast

from aiokafka.client import AIOKafkaClient, ConnectionGroup
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection, CloseReason
from aiokafka.errors import (
    ConcurrentTransactions,
    IncompatibleBrokerVersion,
    KafkaConnectionError,
    KafkaError,
    NodeNotReadyError,
    for_code,
)
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.transaction import EndTxnRequest
from aiokafka.structs import TopicPartition as KafkaPartition

from tidelog.log.kafka.patches.batch_format import mend_header_names
from tidelog.log.kafka.patches.connection import CheckedConnection
from tidelog.log.kafka.patches.requests import OffsetForLeaderEpochRequest
from tidelog.log.kafka.patches.retries import (
    ADD_PARTITIONS,
    INIT_PRODUCER_ID,
    PRODUCE,
    REPEATED,
    error_code,
    replace_retriable_errors,
)
from tidelog.log.kafka.refusals import BrokerAnswer
from tidelog.log.kafka.throttling import Throttling
from tidelog.log.kafka.tokens import NoToken
from tidelog.log.port import TopicPartition
from tidelog.log.traffic import SilenceTimeout, Traffic

_UNREACHABLE_SECONDS: Final = 0.2
_MARKER_SECONDS: Final = 0.001
CANCEL_SECONDS: Final = 1.0
_NEXT_BROKER_SECONDS: Final = 0.5
_REFUSAL_SECONDS: Final = 3.0
"""How long a refusal is reported.

aiokafka retries within this time, so a broker whose last refusal is older has gone silent.
"""
_WATCH_SECONDS: Final = 1.0
"""How often to look for silent brokers. It is longer than a short fetch waits for records."""
_LONG_FETCH_MS: Final = 4_500
"""The wait of an idle fetch. A silent broker is noticed within 6 s; Kafka needs 7 s to replace a leader."""
_REPLICATION_MS: Final = 4_000
"""How long a leader waits for its replicas before the producer repeats a request. A leader stops waiting for
a replica on a failed disk only at the next append, and a partition may have no other writer."""
_KNOWN_SECONDS: Final = 10.0
_LONGEST_REQUEST_MS: Final = 3_600_000
"""For aiokafka's own timeout of a request, which ignores progress."""
_BATCH_START: Final = struct.Struct(">8xii")
"""A batch of records begins with its offset, the length of all after these 12 bytes, and its epoch."""

_logger: Final = logging.getLogger("aiokafka")

_Key: TypeAlias = tuple[int, int]
"""A broker's id and a connection group. Requests to coordinators have a connection of their own."""
_Refusal: TypeAlias = tuple[float, float, int, int | None]
"""The times of the last and the first refusal in a row, its code, and the kind of coordinator looked up."""
_Offsets: TypeAlias = Mapping[tuple[str, int], int]


class KnownBrokers:
    """The last response of the bootstrap servers, with its monotonic time. The clients of a log share it."""

    metadata: Response = None
    at = -inf


class BrokerClient(AIOKafkaClient):  # type: ignore[misc] # aiokafka ships no types
    """aiokafka's network client, which each producer and consumer has inside, with these differences:

    - It gets past a silent broker, as described above.
    - A metadata request does not create topics. aiokafka allows it, and brokers then create a topic that was
      deleted with one partition and a retention of a week.
    - A transaction starts without delay. For some milliseconds after a commit, brokers answer the next
      transaction with CONCURRENT_TRANSACTIONS. aiokafka retries after 20 ms, which it has no option for.
    - After a failed connection attempt it waits. aiokafka has one retry interval for busy and for unreachable
      brokers, and a writer needs a short one.
    - It retries as Kafka's own client does (`retries.py`), and ever more slowly while a refusal lasts.
    - A request does not time out while a slow network still transfers data.
    - It sends nothing during a broker's throttle time, in which that broker would not read the connection.
    - It leaves no connection open if it is cancelled or closed while connecting.

    Attributes:
        has_unanswered_commit: whether an `EndTxn` request got no response. It may still be on its way.
        mends_headers: whether fetched header names are made UTF-8. That is slow, so it begins when needed.
        epochs: as for `EpochLog.follow_epochs`. aiokafka drops the epochs of records.
        lost_end: a partition that has lost what was fetched. No later record of it is returned.
        on_sign_in: gets the address and the error, if any, of each attempt to connect.
    """

    def __init__(self, **options: object) -> None:
        super().__init__(**options)
        self.add_own_state()

    def add_own_state(self) -> None:
        """Add the attributes that aiokafka's client lacks."""
        self.is_closed = False
        self.traffic = Traffic()
        self.throttling = Throttling(self.traffic)
        self.progress: dict[_Key, float] = {}
        """When each connection last transferred a part of a slow request, or until when it is throttled."""
        self.known_brokers = KnownBrokers()
        self.has_unanswered_commit = False
        self.mends_headers = False
        self.epochs: dict[str, int] | None = None
        self.lost_end: TopicPartition | None = None
        self.on_sign_in: Callable[[str, Exception | None], None] = lambda *_: None
        self._refusals: dict[int, _Refusal] = {}
        self._connecting: dict[_Key, asyncio.Task[None]] = {}
        self._slow_brokers: set[int] = set()
        self._watching: asyncio.Task[None] | None = None
        self._is_in_use = asyncio.Event()
        self._positions: _Offsets = {}
        self._long_fetches: dict[_Key, _Offsets] = {}
        self._fetched_at: dict[int, float] = {}

    def follow(self, positions: Mapping[TopicPartition, int]) -> None:
        """Let fetches wait long at a reader's positions. Call it again after one of them has moved back."""
        self._positions = cast("_Offsets", positions)
        self._end_outdated_fetches()

    @property
    def last_refusal(self) -> BrokerAnswer | None:
        """The error that a broker has just answered, unless that kind of request has succeeded since."""
        if not self._refusals:
            return None
        at, _, code, coordinator = max(self._refusals.values(), key=itemgetter(0))
        return BrokerAnswer.of(code, coordinator) if time.monotonic() - at < _REFUSAL_SECONDS else None

    async def bootstrap(self) -> None:
        """Ask the bootstrap servers for the brokers, unless another client just has. Raises `KafkaError`."""
        known = self.known_brokers
        if time.monotonic() - known.at > _KNOWN_SECONDS or not await self._reaches_any(known.metadata):
            known.metadata = await self._ask_bootstrap_servers(MetadataRequest([]))
            known.at = time.monotonic()
            self.cluster.update_metadata(known.metadata)
        if self._watching is None and not self.is_closed:
            self._sync_task = asyncio.create_task(self._md_synchronizer())
            self._watching = asyncio.create_task(self._watch())

    async def ready(self, node_id: int, *, group: int = ConnectionGroup.DEFAULT) -> bool:
        """Connect to a broker, if there is no connection yet."""
        is_ready = await self._get_conn(node_id, group=group) is not None
        if not is_ready and not self.is_closed:
            await asyncio.sleep(_UNREACHABLE_SECONDS)
        return is_ready

    async def send(self, node_id: int, request: Request, *, group: int = ConnectionGroup.DEFAULT) -> Response:
        """Send a request and return the response. Raises `KafkaError`."""
        if self._positions and isinstance(request, FetchRequest):
            response = await self._fetch((node_id, group), request)
            self._fetched_at[node_id] = time.monotonic()
            if self.epochs is not None:
                await self._check_epochs(self.epochs, node_id, request, response)
            if self.mends_headers:
                mend_header_names(response)
            return response
        if request.API_KEY == PRODUCE:
            request._timeout = _REPLICATION_MS  # aiokafka takes its request timeout
        if (node_id, group) in self._long_fetches:
            group = ConnectionGroup.COORDINATION
        while True:
            response = await self._send_once((node_id, group), request)
            if not (self._refusals and _is_concurrent(response)):
                return response
            await asyncio.sleep(_MARKER_SECONDS)

    async def wait_out_throttle(self) -> None:
        """Wait until no connection is throttled."""
        if self.progress and (seconds := max(self.progress.values()) - time.monotonic()) > 0:
            await asyncio.sleep(seconds)

    async def ask_any(self, request: Request) -> Response:
        """Send a request that changes nothing, and return the first response. Raises `KafkaError`."""
        brokers = [broker.nodeId for broker in self.cluster.brokers()]
        if not brokers:  # one that has just started may not know itself yet
            self.force_metadata_update()
        random.shuffle(brokers)
        brokers.sort(key=self._slow_brokers.__contains__)
        return await _first_response(partial(self.send, broker, request) for broker in brokers)

    async def coordinator_lookup(self, coordinator_type: int, coordinator_key: str) -> int:
        """The broker that coordinates a group or a transactional id. Raises `KafkaError`."""
        response = await self.ask_any(FindCoordinatorRequest(coordinator_key, coordinator_type))
        if response.error_code:
            raise for_code(response.error_code)()
        return int(response.coordinator_id)

    async def epoch_end(self, leader: int, tp: TopicPartition, epoch: int) -> int | None:
        """As `EpochLog.epoch_end`. Raises `KafkaError`."""
        try:
            response = await self.send(leader, OffsetForLeaderEpochRequest(*tp, epoch))
        except IncompatibleBrokerVersion, NotImplementedError:
            # The broker does not support this request, or not in this version.
            return None
        ((_, ((code, _, _, end),)),) = response.topics
        if code:
            self.force_metadata_update()  # the leader may have changed
            raise for_code(code)()
        return None if end < 0 else int(end)

    async def close(self) -> None:
        """Close all connections."""
        self.is_closed = True
        tasks = [task for task in (self._watching, self._sync_task, *self._connecting.values()) if task]
        for task in tasks:
            task.cancel()
        closed = [connection.close(CloseReason.SHUTDOWN) for connection in self._conns.values()]
        if tasks or closed:
            await asyncio.wait([*tasks, *closed], timeout=CANCEL_SECONDS)

    async def _check_epochs(
        self, epochs: dict[str, int], leader: int, request: FetchRequest, response: Response
    ) -> None:
        """Raise `KafkaError` if the epochs in a fetch show that a partition has lost records that were read.

        The check needs a request only when the first records of a new leader arrive.
        """
        for topic, parts in response.topics:
            for number, *_, batches in parts:
                epoch, at = -1, 0
                while at + _BATCH_START.size <= len(batches or b""):
                    length, epoch = _BATCH_START.unpack_from(batches, at)
                    at += 12 + length
                if epoch > (known := epochs.get(topic, -1)):
                    tp = TopicPartition(topic, number)
                    end = None if known < 0 else await self.epoch_end(leader, tp, known)
                    if end is not None and end < _asked(request)[tp]:
                        self.lost_end = tp
                        raise KafkaError(f"{topic}[{number}] has lost its end")
                    epochs[topic] = epoch

    async def _fetch(self, key: _Key, request: FetchRequest) -> Response:
        asked = _asked(request)
        # After a pause of the reader, the broker may have been silent for long.
        is_alive = time.monotonic() - self._fetched_at.get(key[0], -inf) < _WATCH_SECONDS
        if not (is_alive and self._is_connected(key) and self._is_all_wanted(key[0], asked)):
            return await self._send_once(key, request)
        self._long_fetches[key] = asked
        try:
            return await self._send_once(key, _with_wait(request, _LONG_FETCH_MS))
        except KafkaConnectionError:
            if key in self._long_fetches:
                raise
        finally:
            self._long_fetches.pop(key, None)
        return await self._send_once(key, _with_wait(request, 0))  # aiokafka would log an error, and pause

    def _is_all_wanted(self, broker: int, asked: _Offsets) -> bool:
        """Whether a fetch returns as soon as this broker has anything for the reader."""
        return all(
            asked.get(tp, inf) <= position
            for tp, position in self._positions.items()
            if self.cluster.leader_for_partition(KafkaPartition(*tp)) == broker
        )

    def _end_outdated_fetches(self) -> None:
        """End the outdated fetches by closing their connections, which is the only way."""
        for key, asked in list(self._long_fetches.items()):
            if not self._is_all_wanted(key[0], asked):
                del self._long_fetches[key]
                self._conns[key].close(CloseReason.SHUTDOWN)

    async def _send_once(self, key: _Key, request: Request) -> Response:
        node_id, group = key
        if not await self.ready(node_id, group=group):
            raise NodeNotReadyError(f"there is no connection to broker {node_id}")
        connection = self._conns[key]
        if key in self.progress and (pause := self.progress[key] - time.monotonic()) > 0:
            await asyncio.sleep(pause)
        self._is_in_use.set()
        try:
            response = await connection.send(request)  # `_watch` ends it if it is overdue
        except BaseException as error:
            self.has_unanswered_commit |= isinstance(request, EndTxnRequest)
            if isinstance(error, KafkaConnectionError) and request.API_KEY in REPEATED.keys() - {PRODUCE}:
                # Only after this error does aiokafka look for the coordinator again.
                raise NodeNotReadyError(f"the connection to broker {node_id} was lost") from error
            raise
        if seconds := getattr(response, "throttle_time_ms", 0) / 1_000:
            self.progress[key] = time.monotonic() + seconds
            name = type(response).__name__.partition("Response")[0].lstrip("_")
            self.throttling.note(self._client_id, node_id, f"{name} request", seconds)
        if code := error_code(response):
            await self._note_refusal(request, response, code)
        elif request.API_KEY in self._refusals:
            del self._refusals[request.API_KEY]
        return response

    async def _note_refusal(self, request: Request, response: Response, code: int) -> None:
        coordinator = request._coordinator_type if isinstance(request, FindCoordinatorRequest) else None
        now = time.monotonic()
        _, began, *_ = self._refusals.get(request.API_KEY, (now, now))
        self._refusals[request.API_KEY] = now, began, code, coordinator
        if request.API_KEY in REPEATED:
            replace_retriable_errors(response)
            # A writer retries within milliseconds, but an election or a failed broker takes many seconds.
            await asyncio.sleep(min((now - began) / 10, _UNREACHABLE_SECONDS))

    def _timeout(self) -> SilenceTimeout:
        return SilenceTimeout(self.traffic, self._request_timeout_ms / 1_000)

    async def _get_conn(self, node_id: int, *, group: int) -> AIOKafkaConnection | None:
        """The connection to a broker, or None. aiokafka has one lock for connecting to all brokers."""
        key = (node_id, group)
        if not self._is_connected(key) and not self.is_closed:
            self._is_in_use.set()
            if key not in self._connecting:
                self._connecting[key] = asyncio.create_task(self._connect(key))
                self._connecting[key].add_done_callback(lambda _: self._connecting.pop(key))
            await asyncio.wait([self._connecting[key]])
        return self._conns[key] if self._is_connected(key) else None

    def _is_connected(self, key: _Key) -> bool:
        return key in self._conns and bool(self._conns[key].connected())

    async def _connect(self, key: _Key) -> None:
        if (broker := self.cluster.broker_metadata(key[0])) is not None:
            try:
                self._conns[key] = await self._open(broker.host, broker.port, self._on_connection_closed)
            except (OSError, KafkaError) as error:
                _logger.warning("Cannot connect to the broker %s:%d: %r", broker.host, broker.port, error)
            else:
                return
        self.force_metadata_update()

    async def _open(self, host: str, port: int, on_close: object = None) -> AIOKafkaConnection:
        connection = CheckedConnection(
            host,
            port,
            on_close=on_close,
            client_id=self._client_id,
            request_timeout_ms=_LONGEST_REQUEST_MS,
            max_idle_ms=self._connections_max_idle_ms,
            security_protocol=self._security_protocol,
            ssl_context=self._ssl_context,
            sasl_mechanism=self._sasl_mechanism,
            sasl_plain_username=self._sasl_plain_username,
            sasl_plain_password=self._sasl_plain_password,
            sasl_oauth_token_provider=self._sasl_oauth_token_provider,
        )
        try:
            async with self._timeout():
                _, writer = await connection.connect()
            connection.transport = writer.transport
        except (OSError, KafkaError) as error:
            self.on_sign_in(f"{host}:{port}", error)
            raise
        self.on_sign_in(f"{host}:{port}", None)
        return connection

    async def _reaches_any(self, metadata: Response) -> bool:
        """Connect to one of these brokers. Unlike that to a bootstrap server, the connection is kept."""

        async def connect(broker: int) -> bool:
            if await self._get_conn(broker, group=ConnectionGroup.DEFAULT) is None:
                raise NodeNotReadyError(f"there is no connection to broker {broker}")
            return True

        self.cluster.update_metadata(metadata)
        with suppress(KafkaError):
            return bool(await _first_response(partial(connect, broker) for broker, *_ in metadata.brokers))
        return False

    async def _ask_bootstrap_servers(self, request: Request) -> Response:
        async def ask(host: str, port: int) -> Response:
            try:
                connection = await self._open(host, port)
                try:
                    async with self._timeout():
                        return await connection.send(request)
                finally:
                    connection.close(CloseReason.SHUTDOWN)
            except (OSError, KafkaError) as error:
                _logger.warning("Cannot connect to the bootstrap server %s:%d: %r", host, port, error)
                if isinstance(error, NoToken):
                    raise
                raise KafkaConnectionError(f"{host}:{port}") from error

        return await _first_response(partial(ask, host, port) for host, port, _ in self.hosts)  # shuffled

    async def _metadata_update(self, cluster: ClusterMetadata, topics: Collection[str] | None) -> bool:
        request = MetadataRequest(None if topics is None else list(topics), allow_auto_topic_creation=False)
        try:
            try:
                metadata = await self.ask_any(request)
            except KafkaError:  # the brokers that were listed last may all have been replaced
                metadata = await self._ask_bootstrap_servers(request)
        except KafkaError:
            cluster.failed_update(None)
            return False
        if metadata.brokers:
            cluster.update_metadata(metadata)
            self._end_outdated_fetches()  # a partition may have moved to a broker at which a fetch waits
        return bool(metadata.brokers)

    async def _watch(self) -> None:
        """Stop waiting for brokers that have left the cluster.

        It also ends overdue requests, so that no request needs a timer of its own. It counts rounds, not
        seconds, so that a busy event loop does not look like a silent broker.
        """
        rounds: Counter[tuple[_Key, object]] = Counter()
        while True:
            await asyncio.sleep(_WATCH_SECONDS)
            await self._is_in_use.wait()
            waiting: list[tuple[_Key, object]] = [*self._connecting.items()]
            # A connection waits for the future of its oldest request.
            waiting += [(key, one._requests[0][2]) for key, one in self._conns.items() if one._requests]
            if not waiting:
                self._is_in_use.clear()
            rounds = Counter({one: rounds[one] + 1 for one in waiting})
            excused = dict.fromkeys(self._long_fetches, _LONG_FETCH_MS / 1_000 // _WATCH_SECONDS)
            self._slow_brokers = {
                key[0] for (key, _), count in rounds.items() if count > 1 + excused.get(key, 0)
            }
            if self._slow_brokers:
                self.force_metadata_update()
            for (key, _), count in rounds.items():
                if key not in self._connecting:
                    self._note_progress(key, is_first=count == 1)
                since = max(time.monotonic() - (count - 1) * _WATCH_SECONDS, self.progress.get(key, -inf))
                is_overdue = self.traffic.seconds_left(self._request_timeout_ms / 1_000, since) < 0
                if is_overdue or (count > 1 and self.cluster.broker_metadata(key[0]) is None):
                    _logger.warning("Broker %d does not respond. Closing the connection to it.", key[0])
                    if key in self._connecting:
                        self._connecting[key].cancel()
                    else:
                        self._conns[key].close(CloseReason.CONNECTION_TIMEOUT)

    def _note_progress(self, key: _Key, *, is_first: bool) -> None:
        connection = self._conns[key]
        before = 0 if is_first else connection.transferred
        connection.transferred = self.traffic.look(connection.transport, before)
        if before and connection.transferred > before:
            self.progress[key] = time.monotonic()


async def _first_response(requests: Iterable[Callable[[], Coroutine[Any, Any, Response]]]) -> Response:
    """Start each request when the one before has failed or is slow. If all fail, raise the last error."""
    left = list(requests)
    running: set[asyncio.Task[Response]] = set()
    error: BaseException = KafkaConnectionError("the cluster has no broker")
    try:
        while left or running:
            if left:
                running.add(asyncio.create_task(left.pop(0)()))
            done, running = await asyncio.wait(
                running, timeout=_NEXT_BROKER_SECONDS if left else None, return_when=asyncio.FIRST_COMPLETED
            )
            for task, failure in [(task, task.exception()) for task in done]:
                if failure is None:
                    return task.result()
                error = failure
        raise error
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


def _asked(request: FetchRequest) -> _Offsets:
    return {(topic, number): offset for topic, parts in request.topics for number, offset, _ in parts}


def _with_wait(request: FetchRequest, milliseconds: int) -> FetchRequest:
    changed = copy(request)
    changed._max_wait_ms = milliseconds  # aiokafka's option is the same for all fetches
    return changed


def _is_concurrent(response: Response) -> bool:
    """Whether the request has to wait until the transaction before it has ended."""
    is_first = response.API_KEY in {INIT_PRODUCER_ID, ADD_PARTITIONS}
    return is_first and error_code(response) == ConcurrentTransactions.errno
