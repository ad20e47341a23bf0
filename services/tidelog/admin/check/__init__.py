"""Owns: `tidelog check`, which decodes stored jobs with the code of a new release and can replay strict ones.
May use: the worker's registry and runner, `handler`, `client`, and the tables.
Start at: `deploy.py`.
"""
