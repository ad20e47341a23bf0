"""Topics and consumer groups of a cluster: creating, describing and deleting them."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, TypeAlias, TypedDict, TypeVar

from aiokafka.admin.config_resource import ConfigResourceType
from aiokafka.client import CoordinationType
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment
from aiokafka.errors import (
    BrokerResponseError,
    GroupCoordinatorNotAvailableError,
    GroupIdNotFound,
    IncompatibleBrokerVersion,
    InvalidConfigurationError,
    InvalidReplicationFactorError,
    InvalidRequestError,
    InvalidTopicError,
    KafkaError,
    LeaderNotAvailableError,
    NonEmptyGroup,
    PolicyViolationError,
    RequestTimedOutError,
    TopicAlreadyExistsError,
    TopicAuthorizationFailedError,
    UnknownTopicOrPartitionError,
    for_code,
)
from aiokafka.protocol.admin import (
    CreateTopicsRequest,
    DeleteGroupsRequest,
    DeleteRecordsRequest,
    DescribeConfigsRequest,
    DescribeGroupsRequest,
    ListGroupsRequest,
)
from aiokafka.protocol.api import Request, Response
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.group import LeaveGroupRequest
from aiokafka.protocol.metadata import MetadataRequest

from tidelog.log.adapter import (
    check_specs,
    group_in_use,
    missing_key,
    topic_mismatch,
    unknown_partition,
    unknown_topic,
)
from tidelog.log.kafka.assignor import copies_in
from tidelog.log.kafka.connection import REQUEST_SECONDS, Connection, logger
from tidelog.log.kafka.options import DEFAULT_REPLICATION, KafkaReplication
from tidelog.log.kafka.patches.client import BrokerClient
from tidelog.log.kafka.patches.requests import (
    DescribeLogDirsRequest,
    IncrementalAlterConfigsRequest,
    StableOffsetsRequest,
    TopicIdsRequest,
    format_topic_id,
)
from tidelog.log.kafka.topic_configs import (
    CLEANUP,
    DESCRIBED,
    MIN_INSYNC,
    RETENTION,
    PartitionMetadata,
    describe_topic,
    on_kafka,
    retention_configs,
    topic_configs,
)
from tidelog.log.port import (
    Cleanup,
    Committed,
    GroupDescription,
    GroupMember,
    GroupOffsets,
    LogDescription,
    LogError,
    NewRecord,
    TopicDescription,
    TopicPartition,
    TopicSpec,
)
from tidelog.util.clock import gather
from tidelog.util.formatting import seconds as format_seconds

_RETRY_SECONDS: Final = 0.05
_FENCED: Final = "currently fenced"
"""Part of the message for a broker that is rejoining the cluster and cannot hold new topics yet. Kafka gives
it the error code of a wrong replication factor, so only the message tells the two apart."""
_OFFSETS_TOPIC: Final = "__consumer_offsets"
_NO_ERROR: Final = 0
_UNSTABLE_OFFSET_COMMIT: Final = 88
_UNKNOWN_TOPIC: Final = frozenset({UnknownTopicOrPartitionError.errno, InvalidTopicError.errno})
_REFUSED: Final = frozenset(
    {InvalidConfigurationError.errno, InvalidRequestError.errno, PolicyViolationError.errno}
)
_UNSUPPORTED: Final = (IncompatibleBrokerVersion, NotImplementedError)
"""What aiokafka raises if a broker lacks a request, or our version of it."""
_CONSUMER_GROUPS: Final = frozenset({"consumer", ""})
"""A group has no protocol until a member joins. A mirror or Kafka's tools may set its offsets before."""
_STABLE: Final = frozenset({"Stable", "Empty"})
"""Groups of Kafka 4's own protocol are listed, but show as Dead: aiokafka can only read their offsets."""

_T = TypeVar("_T")
_NewTopics: TypeAlias = Mapping[TopicSpec, dict[str, str]]


class _Result(NamedTuple):
    """The response for one topic that was to be created."""

    code: int
    message: str | None


class _Topic(TypedDict):
    """A topic in a metadata response."""

    error_code: int
    topic: str
    partitions: Sequence[PartitionMetadata]


class KafkaAdmin:
    """Requests about topics and groups. They are retried for up to `REQUEST_SECONDS`, then raise
    `LogUnavailable`.

    Partition counts and cleanup policies are cached, since Tidelog never changes them.
    """

    def __init__(self, connection: Connection, client: BrokerClient, replication: KafkaReplication) -> None:
        self._connection = connection
        self._client = client
        self._replication = replication
        self._counts: dict[str, int] = {}
        self._policies: dict[str, str] = {}

    async def partitions(self, topic: str) -> int:
        """The topic's partition count, not from the cache. Raises `UnknownTopic`."""
        found = await self._count_partitions([topic])
        if topic not in found:
            self._counts.pop(topic, None)
            raise unknown_topic(topic)
        self._counts[topic] = found[topic]
        return found[topic]

    async def led_partitions(self, names: Sequence[str]) -> list[TopicPartition]:
        """The partitions that have a leader, of the topics that exist and that this user may describe."""
        topics = await self.retry("looking up the topics", lambda: self._request_metadata(names))
        parts = ((name, part) for name, topic in topics.items() for part in topic["partitions"])
        return [TopicPartition(name, part["partition"]) for name, part in parts if part["leader"] >= 0]

    async def topic_ids(self, names: Sequence[str]) -> dict[str, str]:
        """As `Log.topic_ids`."""

        async def request() -> dict[str, str]:
            try:
                response = await self._send(TopicIdsRequest(names))
            except _UNSUPPORTED:
                return dict.fromkeys(await self._request_metadata(names), "")
            found: dict[str, str] = {}
            for code, name, topic_id, *_ in response.topics:
                if code not in _UNKNOWN_TOPIC:
                    raise_for(code, name)
                    found[name] = format_topic_id(topic_id)
            return found

        return await self.retry(f"looking up the topics {', '.join(names)}", request)

    async def check_partitions(self, tps: Collection[TopicPartition]) -> None:
        """Raise `UnknownTopic` for a partition that does not exist."""
        for tp in tps:
            count = self._counts.get(tp.topic)
            # The partition may have been added since the count was cached.
            if count is None or tp.partition >= count:
                count = await self.partitions(tp.topic)
            if not 0 <= tp.partition < count:
                raise unknown_partition(tp.topic, tp.partition, count)

    async def check_records(self, records: Sequence[NewRecord]) -> None:
        """Raise `UnknownTopic` or `InvalidRecord` for a record that its topic cannot take."""
        await self.check_partitions([TopicPartition(*tp) for tp in {record[:2] for record in records}])
        for topic in {record.topic for record in records if record.key is None}:
            if topic not in self._policies:
                try:
                    self._policies[topic] = (await self._read_configs([topic]))[topic][CLEANUP]
                except LogError as error:
                    if not error.is_denied:
                        raise
                    # Skip the check. The broker also rejects a record that lacks a required key.
                    self._policies[topic] = ""
            if Cleanup.COMPACT.value in self._policies[topic]:
                # Forget the policy, because the owner of a sink's topic may change it.
                del self._policies[topic]
                raise missing_key(topic)

    def forget_topics(self, records: Sequence[NewRecord]) -> None:
        """Remove the topics of these records from the cache, since they may have been deleted."""
        for topic in {record.topic for record in records}:
            self._counts.pop(topic, None)
            self._policies.pop(topic, None)

    async def create_topics(self, specs: Sequence[TopicSpec]) -> list[str]:
        """Create the missing topics and return their names. Raises `TopicMismatch`, `LogError`."""
        check_specs(specs)
        by_name = {spec.name: spec for spec in specs}
        missing = await self._find_missing(by_name)
        if not missing:
            return []
        created = await self._create([on_kafka(by_name[name]) for name in missing])
        # Another process may have created them with other settings at the same time.
        await self._find_missing(by_name)
        return created

    async def describe(self) -> LogDescription:
        """Describe the cluster."""
        return LogDescription("kafka", brokers=await self._count_brokers())

    async def describe_topics(self, names: Sequence[str]) -> dict[str, TopicDescription]:
        """As `Log.describe_topics`."""

        async def request() -> dict[str, TopicDescription]:
            # A retry repeats both requests, since a topic may be deleted between them.
            topics = await self._request_metadata(names)
            configs = await self._request_configs(list(topics))
            return {name: describe_topic(name, topics[name]["partitions"], configs[name]) for name in topics}

        return await self.retry(f"describing the topics {', '.join(names)}", request)

    async def set_retention(self, topic: str, seconds: float | None) -> None:
        """As `Log.set_retention`."""
        await self.partitions(topic)
        configs = retention_configs(seconds)
        # Managed services may not let the size of segments be chosen.
        await self.configure(topic, RETENTION, [configs, {RETENTION: configs[RETENTION]}])

    async def configure(self, topic: str, setting: str, choices: Sequence[Mapping[str, str]]) -> None:
        """Apply the first choice that the cluster accepts. Each one changes `setting`. Raises `LogError`."""

        async def alter(changes: Mapping[str, str]) -> _Result:
            try:
                response = await self._send(IncrementalAlterConfigsRequest(topic, changes))
            except _UNSUPPORTED:
                raise LogError(
                    f"{self._connection.address} cannot change single settings of a topic. Set {setting}"
                    f" of {topic!r} with the tools of its provider."
                ) from None
            ((code, message, *_),) = response.resources
            if for_code(code).retriable:
                raise_for(code, message)
            return _Result(code, message)

        async def request() -> None:
            changes, *others = choices
            code, message = await alter(changes)
            while code in _REFUSED and others:
                changes = others.pop(0)
                code, message = await alter(changes)
            if code != _NO_ERROR:
                hint = " That needs AlterConfigs." if code == TopicAuthorizationFailedError.errno else ""
                raise LogError(
                    f"{self._connection.address} did not change {setting} of {topic!r}:"
                    f" {(message or for_code(code).__name__).rstrip('.')}.{hint}"
                )
            if (await self._read_configs([topic]))[topic][setting] != changes[setting]:
                raise LeaderNotAvailableError(f"a broker does not have the new {setting} yet")

        await self.retry(f"changing {setting} of {topic!r}", request)

    async def delete_records(self, tp: TopicPartition, end: int) -> None:
        """Delete the records before an offset. Raises `LogError`."""

        async def request() -> None:
            topics = await self._request_metadata([tp.topic])
            parts = [part for topic in topics.values() for part in topic["partitions"]]
            leader = next((part["leader"] for part in parts if part["partition"] == tp.partition), -1)
            if leader < 0:
                raise LeaderNotAvailableError(tp)
            # The other replicas follow by themselves. Waiting for them would hold up this shared connection.
            delete = DeleteRecordsRequest([(tp.topic, [(tp.partition, end)])], timeout_ms=0)
            ((_, ((_, _, code),)),) = (await self._send(delete, leader)).topics
            if code != RequestTimedOutError.errno:
                raise_for(code, tp.topic)

        await self.retry(f"deleting records of {tp.topic}[{tp.partition}]", request)

    async def start_coordinator(self, kind: int, key: str) -> None:
        """Wait for any coordinator of a kind. Kafka creates its topic at the first request for one."""
        await self.retry("looking for a coordinator", lambda: self._client.coordinator_lookup(kind, key))

    async def partition_bytes(self, topic: str) -> list[int] | None:
        """As `Log.partition_bytes`: the largest replica of each partition."""
        numbers = range(await self.partitions(topic))

        async def request() -> list[int] | None:
            sizes: dict[int, int] = {}
            for broker in (await self._send(MetadataRequest([]))).brokers:
                try:
                    response = await self._send(DescribeLogDirsRequest(topic, numbers), broker[0])
                except _UNSUPPORTED:
                    return None
                for _code, _path, topics in response.folders:
                    for number, size, *_ in dict(topics).get(topic, ()):
                        sizes[number] = max(size, sizes.get(number, 0))
            return [sizes.get(number, 0) for number in numbers] if sizes else None

        return await self.retry(f"reading the size of {topic!r}", request)

    async def groups(self, prefix: str) -> list[GroupDescription]:
        """As `Log.groups`."""

        async def request() -> list[GroupDescription]:
            metadata = await self._send(MetadataRequest([]))
            names: set[str] = set()
            for broker in metadata.brokers:
                response = await self._send(ListGroupsRequest(), broker[0])
                raise_for(response.error_code, "listing groups")
                names |= {
                    name
                    for name, kind, *_ in response.groups
                    if name.startswith(prefix) and kind in _CONSUMER_GROUPS
                }
            if prefix not in names:  # a caller that asks for one group does not need the other coordinators
                await self._check_coordinators({broker[0] for broker in metadata.brokers})
            return await gather(self._describe_group(name) for name in sorted(names))

        return await self.retry(f"describing the consumer groups {prefix}*", request)

    async def committed(self, group: str, topic: str) -> GroupOffsets:
        """As `Log.committed`."""
        numbers = range(await self.partitions(topic))

        async def request() -> GroupOffsets:
            coordinator = await self._client.coordinator_lookup(CoordinationType.GROUP, group)
            response = await self._send(StableOffsetsRequest(group, topic, numbers), coordinator)
            raise_for(response.error_code, group)
            found: dict[TopicPartition, Committed] = {}
            for _, partitions in response.topics:
                for number, offset, _, note, code in partitions:
                    if code == _UNSTABLE_OFFSET_COMMIT:  # aiokafka does not know that a retry helps
                        raise LeaderNotAvailableError("a transaction with these offsets is open")
                    raise_for(code, topic)
                    if offset >= 0:
                        found[TopicPartition(topic, number)] = Committed(offset, note or "")
            return found

        return await self.retry(f"reading the offsets of the group {group!r}", request)

    async def delete_group(self, name: str) -> None:
        """As `Log.delete_group`."""

        async def request() -> int:
            coordinator = await self._client.coordinator_lookup(CoordinationType.GROUP, name)
            response = await self._send(DeleteGroupsRequest([name]), coordinator)
            ((_, code),) = response.results
            if code not in (GroupIdNotFound.errno, NonEmptyGroup.errno):
                raise_for(code, name)
            return int(code)

        if await self.retry(f"deleting the consumer group {name!r}", request) == NonEmptyGroup.errno:
            raise group_in_use(name)

    async def remove_members(self, group: str, prefix: str) -> None:
        """Leave a group for the members of a dead process. It needs the same ACL as joining the group."""

        async def request() -> None:
            coordinator = await self._client.coordinator_lookup(CoordinationType.GROUP, group)
            for member in (await self._describe_group(group)).members:
                if member.id.startswith(prefix):  # if this is refused, its session expires
                    await self._send(LeaveGroupRequest(group, member.id), coordinator)

        await self.retry(f"removing a dead member from the group {group!r}", request)

    async def _find_missing(self, by_name: Mapping[str, TopicSpec]) -> list[str]:
        """The names of the topics that do not exist. Raises `TopicMismatch` for one that differs."""
        counts = await self._count_partitions(list(by_name))
        found = await self.describe_topics(list(counts))  # without a topic that was deleted meanwhile
        for name, topic in found.items():
            spec = by_name[name]
            if (counts[name], topic.cleanup) != (spec.partitions, spec.cleanup.value):
                raise topic_mismatch(spec, counts[name], topic.cleanup)
        return [name for name in by_name if name not in found]

    async def _create(self, specs: Sequence[TopicSpec]) -> list[str]:
        factor, min_insync = await self._choose_replication(specs)
        configs = {spec: topic_configs(spec, factor, min_insync) for spec in specs}
        # Validate first, so that a policy does not leave an installation with only some of its topics.
        results = await self._request_topics(configs, factor, validate_only=True)
        refused = [spec for spec in specs if results[spec.name].code in _REFUSED]
        fitted = {spec: await self._fit_retention(spec, factor, min_insync) for spec in refused}
        for spec, seconds in fitted.items():
            if seconds != spec.retention_seconds:
                configs[spec] = topic_configs(replace(spec, retention_seconds=seconds), factor, min_insync)
                logger.warning(
                    "%s refuses to keep the records of %s %s, so they are kept %s.",
                    *(self._connection.address, spec.name, _period(spec.retention_seconds), _period(seconds)),
                )
        if refused:
            results = await self._request_topics(configs, factor, validate_only=True)
            left = {spec: configs[spec] for spec in refused if results[spec.name].code in _REFUSED}
            configs |= await self._keep_accepted(left, factor)
        results = await self._request_topics(configs, factor)
        for name, result in results.items():
            if result.code not in (_NO_ERROR, TopicAlreadyExistsError.errno):
                raise LogError(self._not_created(name, result))
        return [spec.name for spec in specs if results[spec.name].code == _NO_ERROR]

    async def _fit_retention(self, spec: TopicSpec, factor: int, min_insync: int) -> float | None:
        """The first of a topic's retentions that the cluster accepts. Raises `LogError`."""
        results: list[_Result] = []
        for seconds in dict.fromkeys((spec.retention_seconds, *spec.fallback_retentions)):
            wanted = topic_configs(replace(spec, retention_seconds=seconds), factor, min_insync)
            for configs in self._required(wanted), wanted:  # a policy may forbid settings, or demand them
                results += (await self._request_topics({spec: configs}, factor, validate_only=True)).values()
                if results[-1].code not in _REFUSED:
                    return seconds
        raise LogError(
            f"{self._not_created(spec.name, results[0])} If the cluster limits retention, run this command"
            " with a TIDELOG_LOG_RETENTION that it allows, such as 30d. Events are then deleted at that age."
            " You can also create the topics yourself (docs/managed-kafka.md). No topic was created."
        )

    def _not_created(self, name: str, result: _Result) -> str:
        reason = (result.message or for_code(result.code).__name__).rstrip(".")
        return f"{self._connection.address} could not create the topic {name!r}: {reason}."

    def _required(self, configs: Mapping[str, str]) -> dict[str, str]:
        """The settings that must not be left to the cluster's defaults."""
        required = {CLEANUP, RETENTION} | ({MIN_INSYNC} if self._replication.min_insync else set())
        return {key: value for key, value in configs.items() if key in required}

    async def _choose_replication(self, specs: Sequence[TopicSpec]) -> tuple[int, int]:
        """The replication factor and `min.insync.replicas` of new topics.

        Brokers that are down count, or the topics would have too few replicas forever. Metadata omits
        them, but a KRaft controller places replicas on them. So it is asked which factor it would accept.
        """
        running = await self._count_brokers()
        for factor in range(self._replication.factor or DEFAULT_REPLICATION, running, -1):
            results = await self._request_topics({spec: {} for spec in specs}, factor, validate_only=True)
            if any(result.code == _NO_ERROR for result in results.values()):
                return self._replication.for_brokers(factor)
        return self._replication.for_brokers(running)

    async def _keep_accepted(self, wanted: _NewTopics, factor: int) -> _NewTopics:
        """Drop the topic settings that the cluster refuses, as managed services often do."""
        accepted = {spec: self._required(configs) for spec, configs in wanted.items()}
        dropped: list[str] = []
        for key in dict.fromkeys(key for spec in wanted for key in wanted[spec] if key not in accepted[spec]):
            trial = {
                spec: accepted[spec] | {key: wanted[spec][key]} for spec in wanted if key in wanted[spec]
            }
            results = await self._request_topics(trial, factor, validate_only=True)
            passed = {spec: trial[spec] for spec in trial if results[spec.name].code not in _REFUSED}
            accepted |= passed
            if passed != trial:
                dropped.append(key)
        if dropped:
            logger.warning(
                "%s refuses the topic settings %s, so its own defaults apply. `tidelog doctor` checks them.",
                self._connection.address,
                ", ".join(dropped),
            )
        return accepted

    async def _request_topics(
        self, topics: _NewTopics, factor: int, *, validate_only: bool = False
    ) -> dict[str, _Result]:
        """Create topics with their settings, or only ask whether that would succeed."""
        results: dict[str, _Result] = {}

        async def request() -> None:
            new: list[tuple[object, ...]] = [
                (spec.name, spec.partitions, factor, [], list(configs.items()))
                for spec, configs in topics.items()
                if spec.name not in results
            ]
            controller = self._client.cluster.controller
            response = await self._client.send(
                self._client.get_random_node() if controller is None else controller.nodeId,
                CreateTopicsRequest(new, timeout=round(REQUEST_SECONDS * 1_000), validate_only=validate_only),
            )
            temporary: KafkaError | None = None
            for name, code, message in response.topic_errors:
                if code == InvalidReplicationFactorError.errno and _FENCED in (message or ""):
                    temporary = LeaderNotAvailableError(message)
                elif for_code(code).retriable:
                    temporary = for_code(code)(message)
                else:
                    results[name] = _Result(code, message)
            if temporary is not None:
                raise temporary

        await self.retry(f"creating the topics {', '.join(spec.name for spec in topics)}", request)
        return results

    async def _count_brokers(self) -> int:
        async def request() -> int:
            brokers = (await self._send(MetadataRequest([]))).brokers
            if not brokers:  # the broker that responds has just started and is not in the cluster yet
                raise LeaderNotAvailableError("the cluster has no broker")
            return len(brokers)

        return await self.retry("counting the brokers", request)

    async def _count_partitions(self, names: Sequence[str]) -> dict[str, int]:
        """The partition counts of the topics that exist. Waits until each partition has a leader."""

        async def request() -> dict[str, int]:
            topics = await self._request_metadata(names)
            for name, topic in topics.items():
                for code in {topic["error_code"], *(part["error_code"] for part in topic["partitions"])}:
                    raise_for(code, name)
            return {name: len(topic["partitions"]) for name, topic in topics.items()}

        return await self.retry(f"looking up the topics {', '.join(names)}", request)

    async def _request_metadata(self, names: Sequence[str]) -> dict[str, _Topic]:
        """The topics that exist, even if they have errors."""
        response = await self._send(MetadataRequest(list(names), allow_auto_topic_creation=False))
        topics: list[_Topic] = response.to_object()["topics"]
        return {topic["topic"]: topic for topic in topics if topic["error_code"] not in _UNKNOWN_TOPIC}

    async def _read_configs(self, names: Sequence[str]) -> dict[str, Mapping[str, str]]:
        """The settings of topics that exist."""
        action = f"reading the settings of the topics {', '.join(names)}"
        return await self.retry(action, lambda: self._request_configs(names))

    async def _request_configs(self, names: Sequence[str]) -> dict[str, Mapping[str, str]]:
        if not names:
            return {}
        resources = [(ConfigResourceType.TOPIC, name, list(DESCRIBED)) for name in names]
        response = await self._send(DescribeConfigsRequest(resources))
        found: dict[str, Mapping[str, str]] = {}
        for code, message, _type, name, entries in response.resources:
            raise_for(code, message)
            found[name] = {entry[0]: entry[1] for entry in entries if entry[1] is not None}
        return found

    async def _check_coordinators(self, asked: Collection[int]) -> None:
        """A list silently omits the groups without a coordinator. Their topic shows that, if ACLs allow."""
        topics = await self._request_metadata([_OFFSETS_TOPIC])
        leaders = [part["leader"] for topic in topics.values() for part in topic["partitions"]]
        if not asked or any(leader not in asked for leader in leaders):
            raise LeaderNotAvailableError(f"a partition of {_OFFSETS_TOPIC} has no leader")

    async def _describe_group(self, name: str) -> GroupDescription:
        coordinator = await self._client.coordinator_lookup(CoordinationType.GROUP, name)
        response = await self._send(DescribeGroupsRequest([name]), coordinator)
        ((code, _name, state, _kind, _protocol, members, *_),) = response.groups
        raise_for(code, name)
        response = await self._send(OffsetFetchRequest(name, None), coordinator)
        raise_for(response.error_code, name)
        committed: dict[TopicPartition, int] = {}
        notes: dict[TopicPartition, str] = {}
        for topic, partitions in response.topics:
            for partition, offset, note, code in partitions:
                raise_for(code, name)
                if offset >= 0:
                    committed[TopicPartition(topic, partition)] = offset
                    if note:
                        notes[TopicPartition(topic, partition)] = note
        return GroupDescription(name, state in _STABLE, tuple(map(_group_member, members)), committed, notes)

    async def _send(self, request: Request, broker: int | None = None) -> Response:
        """Send a request to a broker, by default to any."""
        return await (self._client.ask_any(request) if broker is None else self._client.send(broker, request))

    async def retry(self, action: str, request: Callable[[], Awaitable[_T]]) -> _T:
        """Repeat a request after temporary errors, until the time is up or the log is closed."""
        last: KafkaError | None = None
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                while True:
                    try:
                        return await request()
                    except KafkaError as error:
                        if self._client.is_closed:
                            raise self._connection.closed() from error
                        if not error.retriable:
                            raise self._connection.unavailable(action, error) from error
                        last = error
                    except NotImplementedError as error:  # a broker lacks our version of the request
                        raise self._connection.unavailable(action, error) from error
                    await asyncio.sleep(_RETRY_SECONDS)
        except TimeoutError:
            # The client is shared, so any other refusal that it remembers may be that of another request.
            refused = self._client if isinstance(last, GroupCoordinatorNotAvailableError) else None
            raise self._connection.unavailable(action, last, refused) from last


def is_lasting(error: LogError) -> bool:
    """Whether `KafkaAdmin.retry` has failed because a broker lacks or refuses the request."""
    cause = error.__cause__
    return isinstance(cause, _UNSUPPORTED) or (isinstance(cause, BrokerResponseError) and not cause.retriable)


def _period(seconds: float | None) -> str:
    return "forever" if seconds is None else f"for {format_seconds(seconds)}"


def raise_for(code: int, detail: object) -> None:
    """Raise the `KafkaError` of a code in a response, if it is one."""
    if code != _NO_ERROR:
        raise for_code(code)(detail)


def _group_member(described: tuple[str, str, str, bytes, bytes]) -> GroupMember:
    member_id, _client_id, host, metadata, assignment = described
    # Empty during a rebalance.
    tps = ConsumerProtocolMemberAssignment.decode(assignment).partitions() if assignment else []
    return GroupMember(
        member_id, host.lstrip("/"), frozenset(TopicPartition(*tp) for tp in tps), copies_in(metadata)
    )
