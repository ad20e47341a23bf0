"""A restore uses the sequences of events again, but not their ids."""

import pytest
from msgspec.structs import replace
from tests.events.samples import LIFE

from tidelog import ObserverContext

EVENT = LIFE[0]


@pytest.mark.parametrize("difference", [{"at": EVENT.at + 1}, {"job_id": "billing/another"}])
def test_another_event_with_the_same_sequence_has_another_id(difference: dict[str, object]) -> None:
    lost, new = (
        ObserverContext(each, observer_id="ledger") for each in (EVENT, replace(EVENT, **difference))
    )
    assert lost.idempotency_key != new.idempotency_key
    assert lost.event_id != new.event_id


def test_the_id_of_an_event_never_changes() -> None:
    """Users store it, so a later release must compute the same one."""
    assert (
        ObserverContext(EVENT, observer_id="ledger", try_number=2, is_redrive=True).event_id
        == "1-7-05a52858f667ef3b"
    )
