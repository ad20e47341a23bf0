"""Owns: the state of a partition, and the deterministic rules that change it.
May use: only the messages. It has no clock, I/O or randomness.
Start at: `decide.py`, then `evolve.py`.
"""
