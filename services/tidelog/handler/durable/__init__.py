"""Owns: the steps, waits, calls and branches of `StrictContext` (docs/how-to/steps.md).
May use: the rest of `handler`, except for its contexts. It reads no frame and no private name of asyncio.
Start at: `steps.py`, then `scheduler.py`. Skip `old_data.py`, which reads the records of earlier releases.

    await ctx.step("charge", charge)
    await ctx.race("reply", approved=ctx.wait_for("ok", timeout=WEEK), late=ctx.sleep("late", DAY))

1. In this job's first attempt, `steps.py` hands the operation `charge` to the scheduler. It has no result, so
   the scheduler lets it `advance`: `tries.py` runs the function, and `waves.py` sends the record.
2. The race is a fork with two branches. Both wait and no work runs, so the job is suspended: the attempt ends
   with `Waiting`, and nothing of it stays in the worker.
3. The signal comes. The engine records it, and *grants* the job, with both records, to any worker.
4. That attempt is a *replay*: the handler starts over, and gets the recorded results in their order. So
   `charge` does not run again, and `approved` ends first.
5. Only when no result is left does new work begin. `RaceDecision` in `branches.py` records the winner, which
   later replays keep. The scheduler then cancels the branch `late`, and the race returns when that has ended.

The code uses these words:

- A *record* is a named value that the engine stores for the job, which `tidelog_events.steps` calls a step.
  Its *position* is its number in the order of recording, and it takes one of the job's 1,000 *places*. Its
  *marks* tell later attempts how it came about. A *note* only informs operators.
- An *operation* is a step, a wait, a call, an undo or the decision of a race. A *try* is one run of a step's
  function or of a call's child, and an *attempt* is one run of the handler.
- A *fork* is a `gather` or a `race`. Each of its coroutines is a *branch*, and so is the handler itself.
- The *ending* is the exception that the worker reports, whatever the handler catches. To *refuse* is to end
  with a dead letter.
- A record is *met* once the handler has asked for its name in this attempt. It is *old* if an earlier version
  has written it, or if a requeue has dropped failures around it. Other steps, calls, undos and races are
  *required* before new work, unless they are in `removed_steps`. `caught_up_to` says how far into the old
  records a branch has come.
- A *clean-up* is a step that begins while the handler handles an exception. `StepMark.UNDO` is about
  these. Elsewhere, an *undo* is a job that `ctx.on_cancel` has recorded.
"""
