"""Owns: the way of commands and replies between an engine and the senders in its process (ADR 18).
May use: the log's port.
Start at: `local.py`, then `offers.py` for the commands and `mailbox.py` for the replies.
"""
