"""Owns: the command line: options, printing and exit codes (contract section 9).
May use: every package except `django` and `testing`.
Start at: `commands.py`, which lists the commands.
"""

from __future__ import annotations

import signal
import sys
from io import TextIOWrapper


def main() -> None:
    """Run `tidelog`."""
    # Ctrl-C during the imports ends the process without a traceback.
    has_python_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if has_python_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    from tidelog.cli.commands import app

    if has_python_handler:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for stream in (sys.stdout, sys.stderr):
        # Characters that the terminal's encoding lacks are escaped instead of raising an error.
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    app()
