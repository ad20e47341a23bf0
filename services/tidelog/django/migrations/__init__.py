"""Owns: Django's record of the permissions. `migrating.py` runs Tidelog's own migrations.
May use: only Django.
Start at: `0001_initial.py`.
"""
