"""Owns: the worker, which claims jobs, runs their handlers, and reports the outcomes.
May use: `handler`, `client`, `values`, `log`, `metrics`, `retry.py` and `util`.
Start at: `worker.py`, then `pump.py`, which connects `driver/` with `runner/` and the log.
"""
