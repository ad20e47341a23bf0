"""Patterns that meet users' text. One that backtracks would need hours for these, and hit the timeout."""

import pytest

from tidelog import StepKind
from tidelog.admin.check.step_types import StepCall
from tidelog.client.lists.payload_search import payload_test
from tidelog_events.spellings import parse_duration

LONG = 1_000_000


@pytest.mark.parametrize("search", ["order=", 'order=" "', "order=1"])
def test_a_search_for_a_field(search):
    assert not payload_test(search)(b'{"order":' + b" " * LONG + b"2}")


def test_a_duration():
    with pytest.raises(ValueError, match="a duration such as"):
        parse_duration("1" * LONG + "!")


def test_the_name_of_a_step_with_many_variable_parts():
    call = StepCall(name="{…}-" * 12 + "{…}.pdf", kind=StepKind.STEP, returns=None)
    assert not call.matches("-" * 200)
    assert call.matches("-" * 190 + ".pdf.pdf")
    assert not call.matches("-" * 11 + ".pdf")
