"""Assigning partitions to members: evenly, with few moves."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from tidelog.log.adapter import assign

MEMBERS = st.sets(st.sampled_from([f"member-{number}" for number in range(9)]), min_size=1)
PARTITIONS = st.integers(min_value=1, max_value=30)


@given(PARTITIONS, MEMBERS, MEMBERS)
def test_assignments_are_complete_and_even(partitions: int, before: set[str], after: set[str]) -> None:
    result = assign(partitions, after, assign(partitions, before, {}))
    sizes = Counter(result.values())
    assert sorted(result) == list(range(partitions))
    assert set(sizes) <= after
    assert max(sizes.values()) - min(sizes[member] for member in after) <= 1


@given(PARTITIONS, MEMBERS)
def test_an_even_assignment_does_not_change(partitions: int, members: set[str]) -> None:
    assignment = assign(partitions, members, {})
    assert assign(partitions, members, assignment) == assignment


@given(PARTITIONS, MEMBERS, st.data())
def test_only_partitions_of_a_leaving_member_move(
    partitions: int, members: set[str], data: st.DataObject
) -> None:
    before = assign(partitions, members, {})
    leaving = data.draw(st.sampled_from(sorted(members)))
    after = assign(partitions, members - {leaving}, before)
    assert all(after[partition] == owner for partition, owner in before.items() if owner != leaving and after)


@given(PARTITIONS, MEMBERS)
def test_partitions_move_only_to_a_new_member(partitions: int, members: set[str]) -> None:
    before = assign(partitions, members, {})
    after = assign(partitions, {*members, "new"}, before)
    assert all(after[partition] in {owner, "new"} for partition, owner in before.items())


def test_without_members_nothing_is_assigned() -> None:
    assert assign(3, [], {0: "gone"}) == {}
