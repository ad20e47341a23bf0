"""Owns: the steps, waits, calls and branches of `StrictContext` (docs/contract/strict.md).
May use: the modules of `durable`, but not `lenient`. It reads no frame and no private name of asyncio.
Start at: `scheduler.py`, then `steps.py`.
"""
