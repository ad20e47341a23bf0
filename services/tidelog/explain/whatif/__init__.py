"""What if? Runs the recorded jobs of a queue through the core again, with other limits or slots.

`question` parses what is asked, `recording` reads the log, `simulation` runs the core on virtual time, and
`answer` compares the waits. Servers use `process`, so that the work never delays an engine.
"""
