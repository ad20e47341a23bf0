"""Owns: one rule for each command, by subject. A rule reads the state and emits events.
May use: `decision.py`, `messages.py` and `state`.
Start at: `enqueue.py`, `claim.py` and `outcome.py`: the life of a job.
"""
