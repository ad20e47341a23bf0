"""Owns: what operators do to a whole installation: examine it, check a deploy, move or restore its log.
May use: the roles, and everything below them.
Start at: `doctor/`, which reads most of what an installation has.
"""
