"""Owns: the messages (ids, states, commands, events and replies), and how they are written as JSON.
May use: no other package of Tidelog.
Start at: `commands.py`, then `transitions.py`.
"""
