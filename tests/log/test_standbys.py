"""Assigning partitions to members that keep copies: a group of model members follows its duties."""

from collections import Counter
from math import ceil
from random import Random

import pytest
from msgspec.structs import replace

from tidelog.log.adapter import assign
from tidelog.log.port import Copies
from tidelog.log.standbys import share_out


class Group:
    """Members whose copies get ready one by one, in a random order."""

    def __init__(self, partitions, members, seed=0):
        self.partitions, self.rng = range(partitions), Random(seed)  # noqa: S311 - not for cryptography
        self.ready = {f"m{number}": set() for number in range(members)}
        self.stored = {name: set() for name in self.ready}
        self.owners, self.duties = {}, {}
        self.backlogs, self.earlier = set(), set()
        self.copied = Counter()
        self.cold_moves = 0
        self.settle()
        self.cold_moves = 0
        self.copied.clear()

    def join(self, name, stored=()):
        self.ready[name], self.stored[name] = set(), set(stored)

    def leave(self, name):
        return self.ready.pop(name) | self.stored.pop(name)

    def owned(self, name):
        return {one for one, owner in self.owners.items() if owner == name}

    def needed(self, name):
        return self.owned(name) | self.duties[name].incoming | self.duties[name].standby

    def rebalance(self):
        copies = {
            name: Copies(
                frozenset(ready),
                frozenset(self.stored[name] - ready),
                backlogs=frozenset(ready & self.backlogs),
            )
            for name, ready in self.ready.items()
        }
        before = self.owners
        self.owners, self.duties = share_out(self.partitions, copies, before)
        if self.earlier:  # in Postgres, any member may assign, and each one computes its own duties
            unaware = {name: replace(one, backlogs=frozenset()) for name, one in copies.items()}
            owners, duties = share_out(self.partitions, unaware, self.owners)
            self.owners, self.duties = owners, self.duties | {name: duties[name] for name in self.earlier}
        assert sorted(self.owners) == list(self.partitions)
        moved = [(one, name) for one, name in self.owners.items() if before.get(one) != name]
        self.cold_moves += sum(one not in self.ready[name] for one, name in moved)
        for name, ready in self.ready.items():
            self.copied[name] += len(self.needed(name) - self.stored[name])
            self.stored[name] |= self.needed(name)
            ready &= self.needed(name)
        return before != self.owners

    def settle(self):
        for _ in range(1_000):
            has_moved = self.rebalance()
            lacking = [(name, one) for name, ready in self.ready.items() for one in self.needed(name) - ready]
            if not lacking and not has_moved:
                return
            for name, one in self.rng.sample(lacking, min(len(lacking), 2)):
                self.ready[name].add(one)
        pytest.fail("the group keeps moving partitions or copies")

    def check_settled(self):
        shares = [len(self.owned(name)) for name in self.ready]
        assert max(shares) - min(shares) <= 1
        for one in self.partitions:
            assert sum(one in ready for ready in self.ready.values()) >= min(2, len(self.ready))
        assert max(len(self.needed(name)) for name in self.ready) <= 2 * max(shares) + 2


SIZES = [(partitions, members) for partitions in (1, 2, 5, 12, 31) for members in (2, 3, 4, 7, 13)]


@pytest.mark.parametrize(("partitions", "members"), SIZES)
def test_members_come_and_go_and_no_partition_moves_to_one_without_a_copy(partitions, members):
    group = Group(partitions, members, seed=partitions * members)
    group.check_settled()
    for number in range(4):
        group.leave(group.rng.choice(sorted(group.ready)))
        group.settle()
        group.check_settled()
        group.join(f"new{number}")
        group.settle()
        group.check_settled()
    assert group.cold_moves == 0


@pytest.mark.parametrize("members", [2, 3, 4, 6])
def test_a_member_that_returns_gets_only_what_it_has_on_its_disk(members):
    group = Group(12, members)
    for name in list(group.ready):
        disk = group.leave(name)
        group.rebalance()
        group.join(name, disk)
        group.settle()
        assert group.owned(name) <= disk
        assert len(group.owned(name)) == 12 // members
    assert group.cold_moves == 0


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("members", [2, 3, 4])
def test_a_rollout_moves_a_backlog_only_when_its_owner_stops(members, seed):
    group = Group(12, members, seed)
    group.backlogs = {0}
    for name in list(group.ready):
        disk = group.leave(name)
        group.rebalance()
        owner = group.owners[0]
        group.join(name, disk)
        group.settle()
        group.check_settled()
        assert group.owners[0] == owner


def test_added_members_get_their_share_of_many_backlogs():
    group = Group(12, 1)
    group.backlogs = {3, 7, 11}
    for name in ("second", "third"):
        group.join(name)
        group.settle()
    assert [len(group.owned(name) & group.backlogs) for name in group.ready] == [1, 1, 1]


@pytest.mark.parametrize("seed", range(30))
def test_a_group_settles_although_some_members_know_no_backlogs(seed):
    group = Group(12, 2 + seed % 4, seed)
    group.backlogs, group.earlier = set(group.rng.sample(range(12), 1 + seed % 5)), set(group.ready)
    for name in [*group.ready, "added"]:
        disk = group.leave(name) if name in group.ready else ()
        group.earlier.discard(name)
        group.rebalance()
        group.join(name, disk if seed % 2 else ())
        group.settle()
        shares = [len(group.owned(name)) for name in group.ready]
        assert max(shares) - min(shares) <= 1
    assert group.cold_moves == 0


def test_a_new_member_copies_little_more_than_it_keeps():
    group = Group(48, 7)
    group.join("new")
    group.settle()
    assert group.copied["new"] <= 3 * len(group.owned("new"))


@pytest.mark.parametrize("members", [3, 4, 6])
def test_the_partitions_of_a_lost_member_are_spread(members):
    group = Group(24, members)
    group.leave("m0")
    group.rebalance()
    share = 24 // members
    assert max(len(group.owned(name)) for name in group.ready) <= share + ceil(share / (members - 1))


def test_an_owner_that_reads_from_the_start_gives_way_to_a_ready_member():
    members = {"reading": Copies(), "ready": Copies(ready=frozenset({0}))}
    assert share_out([0], members, {0: "reading"})[0] == {0: "ready"}


def test_without_a_ready_member_the_one_with_an_old_copy_takes_over():
    members = {"empty": Copies(), "old": Copies(stored=frozenset({0}))}
    assert share_out([0], members, {0: "gone"})[0] == {0: "old"}


def test_a_member_without_copies_makes_the_group_assign_as_earlier_releases_do():
    members, current = {"new": Copies(), "old": None}, dict.fromkeys(range(5), "old")
    assert share_out(range(5), members, current) == (assign(5, members, current), {})


def test_only_large_partitions_without_another_ready_member_are_exposed():
    owner = Copies(ready=frozenset({0, 1, 2}), large=frozenset({0, 1}))
    current = dict.fromkeys(range(3), "owner")
    assert share_out(range(3), {"owner": owner}, current)[1]["owner"].exposed == set()
    members = {"owner": owner, "other": Copies(ready=frozenset({1}), stored=frozenset({0}))}
    assert share_out(range(3), members, current)[1]["owner"].exposed == {0}
