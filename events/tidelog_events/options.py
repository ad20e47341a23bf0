"""The options of a job, and where each one applies. Every list of options is derived from this table.

`client/building/job_options.py` has their types in Python, and `NewJob` explains them.
`tests/events/test_options.py` compares the table with each place that has to spell an option out.
"""

from enum import Flag, auto
from typing import Final


class OptionTrait(Flag):
    """What holds for an option.

    Attributes:
        CONSTANT: a job type may declare a value for it.
        TEMPLATE: a job type may declare it with templates, which the arguments of each job fill.
        INHERITED: a follow-up or a call that lacks it gets the value of the job that starts it.
        IN_SCHEDULES: a schedule may have a job type that declares it.
        IN_UNDOS: an undo records the declared value beside its tags. No other job may keep it from running.
        NEVER_REFUSED: no state of an engine makes it refuse a job for this option, so the enqueue need not
            wait for the reply. Add this trait only once the engines of the last release know the option.
    """

    NONE = 0
    CONSTANT = auto()
    TEMPLATE = auto()
    INHERITED = auto()
    IN_SCHEDULES = auto()
    IN_UNDOS = auto()
    NEVER_REFUSED = auto()


_ANYWHERE: Final = OptionTrait.IN_SCHEDULES | OptionTrait.IN_UNDOS

OPTIONS: Final = {
    "key": OptionTrait.TEMPLATE | OptionTrait.IN_SCHEDULES,
    "unique_key": OptionTrait.TEMPLATE,
    "concurrency_key": OptionTrait.TEMPLATE | _ANYWHERE | OptionTrait.INHERITED | OptionTrait.NEVER_REFUSED,
    "order_key": OptionTrait.TEMPLATE | _ANYWHERE | OptionTrait.NEVER_REFUSED,
    "debounce": OptionTrait.TEMPLATE,
    "data_key": OptionTrait.TEMPLATE | OptionTrait.IN_UNDOS,
    "tags": OptionTrait.TEMPLATE | OptionTrait.IN_SCHEDULES | OptionTrait.NEVER_REFUSED,
    "priority": OptionTrait.CONSTANT | _ANYWHERE | OptionTrait.NEVER_REFUSED,
    "continue_on_failure": OptionTrait.CONSTANT | _ANYWHERE,
    "actor": OptionTrait.NEVER_REFUSED,
    "batch": OptionTrait.NONE,
    "cancel_at_deadline": OptionTrait.NEVER_REFUSED,
    "command_id": OptionTrait.NONE,
    "deadline": OptionTrait.NEVER_REFUSED,
    "due_time": OptionTrait.NEVER_REFUSED,
    "expires_in": OptionTrait.NEVER_REFUSED,
    "member_of": OptionTrait.NONE,
    "mode": OptionTrait.NONE,
    "on_conflict": OptionTrait.NONE,
    "parents": OptionTrait.NONE,
    "signal": OptionTrait.NEVER_REFUSED,
    "trace_context": OptionTrait.NEVER_REFUSED,
    "workflow_id": OptionTrait.NONE,
}
"""The options besides the queue and the retry policy, by their names in commands.

Two are no fields of a command: `key` is the end of the job's id, and `data_key` is for its encryption.
"""


def options_with(any_of: OptionTrait, *, without: OptionTrait = OptionTrait.NONE) -> tuple[str, ...]:
    """The options that have one of some traits, and none of others."""
    return tuple(name for name, traits in OPTIONS.items() if traits & any_of and not traits & without)


DECLARED_OPTIONS: Final = options_with(OptionTrait.CONSTANT | OptionTrait.TEMPLATE)
"""What a job may get from the declaration of its type, besides its queue."""
TEMPLATE_OPTIONS: Final = options_with(OptionTrait.TEMPLATE)
"""The declared options that depend on the arguments of a job."""
REMOVABLE_OPTIONS: Final = tuple(name for name in TEMPLATE_OPTIONS if name != "tags")
"""The declared options that an enqueue in Python removes with False."""
NOT_IN_SCHEDULES: Final = options_with(
    OptionTrait.CONSTANT | OptionTrait.TEMPLATE, without=OptionTrait.IN_SCHEDULES
)
"""The declared options that engines cannot give to the job of a tick."""
