"""Owns: `tidelog doctor`, which says what is wrong with an installation and changes nothing.
May use: `observer`, `inspection`, `log`, and the tables.
Start at: `examine.py`.
"""
