"""Owns: `tidelog check`, which decodes stored jobs with the code of a new release and runs no handler.
May use: the worker's registry, `handler`, `client`, and the tables.
Start at: `deploy.py`.
"""
