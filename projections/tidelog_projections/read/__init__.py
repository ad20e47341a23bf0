"""Owns: the queries of the command line, the dashboard and clients.
May use: `tables`, `postgres` and the messages.
Start at: `jobs.py` for lists, and `queries.py` for single jobs.
"""
