"""Owns: the methods of `Client`, by subject. It inherits them, in the order of its reference.
May use: the rest of `client`.
Start at: `base.py`.
"""
