"""What makes messages cheap does not change which ones are accepted."""

import pytest

from tidelog_events.parsing import parse_command
from tidelog_events.wire import Message, constructor, encode


def test_jobs_share_a_retry_policy_only_if_its_json_is_the_same():
    def parsed(max_attempts):
        return parse_command(
            {"type": "enqueue", "wire_name": "work", "retry": {"max_attempts": max_attempts}}
        )

    assert parsed(1).retry is parsed(1).retry
    for value in (True, 1.0, "\ud800"):  # the first two are equal to 1 in Python
        assert parsed(value).message == "retry.max_attempts must be an integer"


def test_a_message_from_a_constructor_needs_its_required_fields():
    class Pair(Message):
        left: int
        right: int = 2

    new = constructor(Pair)
    assert new(left=1) == Pair(left=1)
    with pytest.raises(TypeError, match="cannot be written as JSON"):
        encode(new(right=3))


def test_a_constructor_does_not_share_mutable_defaults():
    class Bag(Message):
        items: list[int] = []  # noqa: RUF012  msgspec copies it

    with pytest.raises(TypeError, match="mutable default"):
        constructor(Bag)
