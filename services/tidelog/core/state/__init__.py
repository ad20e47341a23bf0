"""Owns: what a partition stores, and the indexes that make its decisions fast.
May use: the messages, including the core's `messages.py`. It decides nothing.
Start at: `partition.py`, then `entities.py` and `queue.py`.
"""
