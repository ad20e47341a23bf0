"""Owns: how events become rows, with one module for each group of tables.
May use: `postgres` and the messages.
Start at: `fold.py`.
"""
