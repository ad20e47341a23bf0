"""Owns: how a page is declared, rendered and updated live, and the geometry of its charts.
May use: `security` and `connections.py`.
Start at: `page.py`.
"""
