"""What the leader of a Kafka consumer group does with the partitions of members that are missing."""

from types import SimpleNamespace

import pytest

from tidelog.log.kafka.assignor import StickyAssignor
from tidelog.log.port import Copies


def rebalance(members, partitions=6):
    cluster = SimpleNamespace(partitions_for_topic=lambda _: set(range(partitions)))
    metadata = {name: member.metadata(["topic"]) for name, member in members.items()}
    assigned = StickyAssignor().assign(cluster, metadata)
    for name, member in members.items():
        member.on_assignment(assigned[name])
    return {name: {tp.partition for tp in each.partitions()} for name, each in assigned.items()}


@pytest.fixture
def members():
    return {name: StickyAssignor(Copies(ready=frozenset(range(6)))) for name in "abc"}


@pytest.mark.parametrize(("back", "assigned"), [("", 6), ("a", 6), ("ab", 4)])
def test_a_missing_owner_is_awaited_only_if_all_members_had_lost_contact(members, back, assigned):
    rebalance(members)
    del members["c"]
    for name in back:
        members[name].is_back = True
    members["new"] = StickyAssignor(Copies())
    assert sum(map(len, rebalance(members).values())) == assigned


def test_a_member_that_starts_during_the_wait_does_not_end_it(members):
    before = rebalance(members)
    del members["b"], members["c"]
    members["a"].is_back = True
    members["new"] = StickyAssignor(Copies())
    for _ in range(2):  # the new member announces its first copy
        assert rebalance(members) == {"a": before["a"], "new": set()}


def test_the_wait_ends_with_that_of_the_first_member(members):
    rebalance(members)
    del members["c"]
    members["a"].is_back = members["b"].is_back = True
    rebalance(members)
    members["a"].is_back = False
    assert members["a"].has_news
    assert sum(map(len, rebalance(members).values())) == 6


def test_a_leader_whose_join_was_held_up_by_an_outage_waits_too(members):
    before, leader = rebalance(members), members["a"]
    metadata = {"a": leader.metadata(["topic"])}
    leader.is_back = True
    assigned = leader.assign(SimpleNamespace(partitions_for_topic=lambda _: set(range(6))), metadata)
    assert {tp.partition for tp in assigned["a"].partitions()} == before["a"]
    assert not leader.has_news
    leader.is_back = False
    assert leader.has_news


def test_a_member_that_was_alone_waits_for_nobody(members):
    alone = {"a": members["a"]}
    rebalance(alone)
    members["a"].is_back = True
    assert rebalance(alone) == {"a": set(range(6))}


def test_owners_stay_although_a_starting_broker_reports_no_partitions(members):
    rebalance({"c": members["c"]})
    before = rebalance(members)
    assert rebalance(members, partitions=0) == {name: set() for name in members}
    assert rebalance(members) == before
