"""Assigns partitions to members that keep copies of them on their disks (docs/adr/0016).

Each partition has a *target*, which would own it in an even assignment. The target gets the partition only
when its copy is ready, and the present owner serves until then. One other member is the *standby* of the
partition.

The result depends on the arguments alone, so every process computes the same one. It prefers the copies that
exist, so the copying that it asks for does not change it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import ceil
from typing import Final

from tidelog.log.adapter import assign
from tidelog.log.port import Copies, Duties

_READY: Final = 0
_STORED: Final = 1
_MISSING: Final = 2


def share_out(
    partitions: Sequence[int], members: Mapping[str, Copies | None], current: Mapping[int, str]
) -> tuple[dict[int, str], dict[str, Duties]]:
    """The owner of each partition, and the duties of each member.

    If a member keeps no copies, the owners are those of `assign`, and nobody has duties.
    """
    keepers = {name: copies for name, copies in sorted(members.items()) if copies is not None}
    if not keepers or len(keepers) < len(members):
        before = {index: current[one] for index, one in enumerate(partitions) if one in current}
        after = assign(len(partitions), members.keys(), before)
        return {partitions[index]: name for index, name in after.items()}, {}
    owners = _available_owners(partitions, keepers, current)
    targets = _balanced(owners, keepers)
    owners |= {one: name for one, name in targets.items() if one in keepers[name].ready}
    standbys = _standbys(targets, keepers)
    for one in partitions:
        # A ready copy stays up to date until the copy that replaces it is ready.
        ready = [name for name, copies in keepers.items() if name != owners[one] and one in copies.ready]
        if ready and standbys[one].isdisjoint(ready):
            standbys[one].add(ready[0])
    exposed = without_standby(owners, keepers)
    return owners, {
        name: Duties(
            incoming=frozenset(one for one in partitions if targets[one] == name != owners[one]),
            standby=frozenset(one for one in partitions if name in standbys[one] - {owners[one]}),
            exposed=frozenset(one for one in exposed if owners[one] == name),
            is_alone=len(keepers) == 1,
        )
        for name in keepers
    }


def without_standby(owners: Mapping[int, str], members: Mapping[str, Copies]) -> set[int]:
    """The large partitions of which only the owner has a ready copy, although there are other members."""
    return {
        partition
        for partition, owner in owners.items()
        if len(members) > 1
        and partition in members[owner].large
        and not any(partition in copies.ready for name, copies in members.items() if name != owner)
    }


def _distance(copies: Copies, partition: int) -> int:
    return _READY if partition in copies.ready else _STORED if partition in copies.stored else _MISSING


def _least(names: Iterable[str], counts: Counter[str]) -> str:
    return min(names, key=counts.__getitem__)


def _available_owners(
    partitions: Sequence[int], members: Mapping[str, Copies], current: Mapping[int, str]
) -> dict[int, str]:
    """The members that can serve soonest. An owner that is not ready gives way to a member that is."""
    owners = {
        one: owner
        for one in partitions
        if (owner := current.get(one, "")) in members
        and (one in members[owner].ready or not any(one in copies.ready for copies in members.values()))
    }
    counts = Counter(owners.values())
    for one in partitions:
        if one not in owners:
            nearest = min(_distance(copies, one) for copies in members.values())
            owners[one] = _least(
                (name for name in members if _distance(members[name], one) == nearest), counts
            )
            counts[owners[one]] += 1
    return owners


def _balanced(owners: Mapping[int, str], members: Mapping[str, Copies]) -> dict[int, str]:
    """An even assignment with the fewest moves. Of these it prefers small partitions, then the least copying.

    A backlog moves only to spread the backlogs themselves, or added engines would relieve nobody.
    """
    backlogs = frozenset[int]().union(*(copies.backlogs for copies in members.values()))
    targets = dict(owners)
    counts = Counter(dict.fromkeys(members, 0))
    counts.update(targets.values())
    while (most := max(counts.values())) > (fewest := min(counts.values())) + 1:
        loads = Counter(owner for one, owner in targets.items() if one in backlogs)
        *_, partition, name = min(
            (
                (one in backlogs) != (loads[target] > loads[name] + 1),
                one in backlogs,
                _distance(copies, one),
                one,
                name,
            )
            for name, copies in members.items()
            if counts[name] == fewest
            for one, target in targets.items()
            if counts[target] == most
        )
        counts[targets[partition]] -= 1
        counts[name] += 1
        targets[partition] = name
    return targets


def _standbys(targets: Mapping[int, str], members: Mapping[str, Copies]) -> dict[int, set[str]]:
    """The standby of each partition. Those of one target are spread, so that its loss overloads no member."""
    share = ceil(len(targets) / len(members))
    per_pair = ceil(share / max(len(members) - 1, 1))
    standbys: dict[int, set[str]] = {one: set() for one in targets}
    counts, pairs = Counter(targets.values()), Counter[tuple[str, str]]()
    for limit in (_READY, _STORED, _MISSING):
        for one, target in sorted(targets.items()):
            fitting = [
                name
                for name, copies in members.items()
                if not standbys[one]
                and name != target
                and _distance(copies, one) <= limit
                and pairs[target, name] < per_pair
                and (limit == _MISSING or counts[name] <= 2 * share)
            ]
            if fitting:
                standbys[one].add(name := _least(fitting, counts))
                counts[name] += 1
                pairs[target, name] += 1
    return standbys
