"""Owns: what operators do to a whole installation: examine or describe it, check a deploy, move its log.
May use: the roles, and everything below them.
Start at: `doctor/`, which reads most of what an installation has.
"""
