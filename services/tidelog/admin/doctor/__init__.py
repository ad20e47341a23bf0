"""Owns: `tidelog doctor`, which says what is wrong with an installation and repairs nothing.
May use: `observer`, `client`, `values`, `inspection`, `log`, and the tables.
Start at: `checks.py`, then `examine.py`.
"""
