"""Names what has happened to the sagas of a run, so that the summary shows what the checks have met."""

from tests.torture.undos import begins_undos


def _begins_with(cause):
    return lambda event, _: begins_undos(event) and cause in bytes(event.value)


def _while_undoing(event_type):
    return lambda event, steps: event_type == event.TYPE and steps.is_undoing


SAGA_FEATURES = {
    "undone work": _while_undoing("cancelled"),
    "failed undo": _while_undoing("dead_lettered"),
    "expiry while undoing": _while_undoing("lease_expired"),
    "undos at a deadline": _begins_with(b"deadline-passed"),
    "undos for a caller": _begins_with(b"caller-ended"),
    "undos for a replacement": _begins_with(b"replaced"),
    "undos after CancelJob": _begins_with(b"CancelJob"),
    "undos of a dead letter": lambda event, _: begins_undos(event) and not event.attempt,
    "undos behind open children": lambda event, steps: begins_undos(event) and steps.open_calls,
    "undos behind failed children": lambda event, steps: (
        steps.is_undoing and getattr(event, "kind", None) == "Call" and event.worker_id is None
    ),
    "point of no return": lambda event, _: "no_return" in (getattr(event, "marks", None) or ()),
    "dropped undos": lambda event, steps: (
        (event.TYPE, event.state) == ("purge_requested", "DeadLettered") and steps.has_undos
    ),
}


def features_of(event, job):
    """`job` is as the event has left it."""
    return [name for name, applies in SAGA_FEATURES.items() if applies(event, job.steps)]
