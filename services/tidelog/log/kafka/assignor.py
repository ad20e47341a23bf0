"""Assigns the partitions of a consumer group so that a rebalance moves as few as possible."""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from aiokafka.cluster import ClusterMetadata
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment, ConsumerProtocolMemberMetadata

from tidelog.log.port import Copies, Duties
from tidelog.log.standbys import share_out

_VERSION: Final = 0
_NO_PARTITION: Final = -1
"""A member that is warming declines this. So it gets no new partitions even if others keep no copies."""


class _Share(msgspec.Struct):
    """The partitions that a member got, and the number of that rebalance. Of two claims, the later counts.

    `declined` are the partitions that it cannot serve. A member sends `copies`, and the leader `duties`.
    A member `is_back` for a while after it has lost contact with the group.
    """

    rebalance: int = 0
    partitions: list[int] = []
    declined: list[int] = []
    copies: Copies | None = None
    duties: Duties | None = None
    is_back: bool = False


class StickyAssignor:
    """The assignor of one member. Each member tells the group's leader which partitions it has.

    It has the name of Kafka's range assignor, and that name cannot change: a group needs a name that all its
    members know, also during an upgrade, and aiokafka joins once for each name that it offers.

    Attributes:
        declined, copies: as in `Member.decline` and `Member.announce`. The next rebalance sends them.
        is_back: whether the member has just regained contact with its group. The next rebalance sends it.
        duties: those of the last rebalance.
    """

    name = "range"

    def __init__(self, copies: Copies | None = None) -> None:
        self._share = _Share()
        self.declined: frozenset[int] = frozenset()
        self.copies = copies
        self.duties: Duties | None = None
        self.is_back = False
        self._was_back = False
        """Whether `is_back` has counted in the last rebalance, so that its end needs another one."""
        self._announced = self.declined, self.copies

    @property
    def has_news(self) -> bool:
        """Whether the group needs a rebalance. A member that is alone sends its copies when another joins."""
        declined, copies = self._announced
        has_waited = self._was_back and not self.is_back
        return (declined != self.declined or has_waited) or (
            copies != self.copies and not (self.duties and self.duties.is_alone)
        )

    def metadata(self, topics: Iterable[str]) -> ConsumerProtocolMemberMetadata:
        """What this member sends when it joins."""
        declined, copies = self._announced = self.declined, self.copies
        is_back = self._was_back = self.is_back
        warming = [_NO_PARTITION] if copies is not None and copies.is_warming else []
        share = msgspec.structs.replace(
            self._share, declined=[*warming, *sorted(declined)], copies=copies, is_back=is_back
        )
        return ConsumerProtocolMemberMetadata(_VERSION, list(topics), msgspec.json.encode(share))

    def assign(
        self, cluster: ClusterMetadata, members: Mapping[str, ConsumerProtocolMemberMetadata]
    ) -> dict[str, ConsumerProtocolMemberAssignment]:
        """The assignment of each member. Only the leader computes it."""
        shares = {name: _read(member.user_data) for name, member in members.items()}
        oldest_first = sorted(members, key=lambda name: shares[name].rebalance)
        assigned: dict[str, dict[str, list[int]]] = {name: {} for name in members}
        duties: dict[str, Duties] = {}
        # If an outage has held up this rebalance, the members have sent their shares before it.
        awaits_others = (self.is_back and not self._was_back) or _awaits_others(shares.values())
        self._was_back |= self.is_back
        for topic in {topic for member in members.values() for topic in member.subscription}:
            names = [name for name in oldest_first if topic in members[name].subscription]
            current = {partition: name for name in names for partition in shares[name].partitions}
            count = len(cluster.partitions_for_topic(topic) or ())
            owners, duties = _assign_to_able(count, {name: shares[name] for name in names}, current)
            if awaits_others and len(current) < count:
                owners = current
            for partition, name in sorted(owners.items()):
                assigned[name].setdefault(topic, []).append(partition)
        rebalance = shares[oldest_first[-1]].rebalance + 1
        # A broker that has just started reports no partitions. The members keep their claims for later.
        kept = {} if any(assigned.values()) else {name: share.partitions for name, share in shares.items()}
        return {
            name: ConsumerProtocolMemberAssignment(
                _VERSION,
                list(by_topic.items()),
                msgspec.json.encode(_Share(rebalance, kept.get(name, []), duties=duties.get(name))),
            )
            for name, by_topic in assigned.items()
        }

    def on_assignment(self, assignment: ConsumerProtocolMemberAssignment) -> None:
        """Remember this member's share for the next rebalance."""
        answer = _read(assignment.user_data)
        partitions = [tp.partition for tp in assignment.partitions()]
        self._share = _Share(answer.rebalance, partitions or answer.partitions)
        self.duties = answer.duties


def copies_in(metadata: bytes) -> Copies | None:
    """The copies that a member has announced, from its metadata in the description of a group."""
    return _read(ConsumerProtocolMemberMetadata.decode(metadata).user_data).copies if metadata else None


def _awaits_others(shares: Iterable[_Share]) -> bool:
    """Whether no owner has stayed in contact, so that the missing ones are probably about to return too."""
    return {share.is_back for share in shares if share.is_back or share.partitions} == {True}


def _assign_to_able(
    count: int, shares: Mapping[str, _Share], current: Mapping[int, str]
) -> tuple[dict[int, str], dict[str, Duties]]:
    """As `share_out`, taking into account the partitions that members have declined.

    A member that has declined partitions keeps its other partitions, but gets no new ones, which might fail
    too. If every member has declined some, the members are not at fault, and share the partitions as usual.
    """
    has_duties = all(share.copies is not None for share in shares.values())
    ignored = {_NO_PARTITION} if has_duties else set()
    able = [name for name, share in shares.items() if ignored.issuperset(share.declined)] or list(shares)
    kept = {
        partition: name
        for partition, name in current.items()
        if partition < count and name not in able and partition not in shares[name].declined
    }
    rest = [partition for partition in range(count) if partition not in kept]
    owners, duties = share_out(rest, {name: shares[name].copies for name in able}, current)
    return kept | owners, dict.fromkeys(shares, Duties()) | duties if has_duties else {}


def _read(user_data: bytes | None) -> _Share:
    try:
        return msgspec.json.decode(user_data or b"", type=_Share)
    except msgspec.DecodeError:
        return _Share()
