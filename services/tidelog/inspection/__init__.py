"""Owns: what the log shows: active workers, lag, the events of a job, the state of a partition.
May use: `core`, `log`, `util`, and the projections' rows. It only reads, and every wait is bounded.
Start at: `lag.py`.
"""
