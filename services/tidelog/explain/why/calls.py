"""What `why` says about calls: the children of a job, its caller, and a cycle through them."""

from collections.abc import Iterator, Sequence

from tidelog.explain.why.answer import Reason, ReasonCode
from tidelog.util.formatting import first_few, plural
from tidelog.util.shell import plain, suggest
from tidelog_events.jsontext import Json
from tidelog_events.states import REQUEUEABLE_STATES
from tidelog_projections.read.calls import CallLink, CallTree
from tidelog_projections.read.diagnostics import MAX_HOLDERS


def awaiting_calls(children: Sequence[CallLink], deadline: str) -> Reason:
    """The reason of a job whose handler waits in `ctx.call`. The monitor may have left out its children."""
    sentence = f"The handler waits for a call{deadline}."
    if children:
        count, first = plural(len(children), "call"), children[0].job_id
        sentence = (
            f"The handler waits for {count}: {named(children)}{deadline}. Next: {suggest('why', first)}."
        )
    if stuck := [each for each in children if each.state in REQUEUEABLE_STATES]:
        sentence += f" A child whose undos cannot run must be repaired or purged first: {named(stuck)}."
    calls: list[Json] = [_details(child) for child in children[:MAX_HOLDERS]]
    return Reason(ReasonCode.AWAITING_CALLS, sentence, {"left": len(children), "calls": calls})


def named(children: Sequence[CallLink]) -> str:
    """List the first few children for a message, as in `'invoice' (billing/7, Leased), …`."""
    return first_few(
        [f"{plain(name)!r} ({job_id}, {state or 'not found'})" for name, job_id, state in children]
    )


def around(tree: CallTree) -> Iterator[Reason]:
    """Yield a reason for the cycle that a job is in, and a reason for its caller, if it has either."""
    if tree.holder is not None:
        # Cancelling a child would not help: its caller would be dead-lettered, and keep its order key.
        yield Reason(
            ReasonCode.CALL_CYCLE,
            f"This is a cycle: the job waits for itself, through calls and the order key of {tree.holder}. "
            f"To break it, run {suggest('cancel', tree.holder)}. Once that job is Cancelled, rerun it, or "
            "requeue its caller if it has one.",
            {"holder": tree.holder},
        )
    if (caller := tree.caller) is not None:
        yield Reason(
            ReasonCode.CALLED,
            f"It is the call {plain(caller.name)!r} of {caller.job_id} ({caller.state or 'purged'}).",
            {**_details(caller), "topmost": tree.topmost},
        )


def _details(link: CallLink) -> dict[str, Json]:
    return {"name": link.name, "job_id": link.job_id, "state": link.state and link.state.value}
