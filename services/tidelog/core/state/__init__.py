"""Owns: what a partition stores, and the indexes that make its decisions fast.
May use: only the messages. It decides nothing.
Start at: `partition.py`, then `entities.py` and `queue.py`.
"""
