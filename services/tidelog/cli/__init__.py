"""Owns: the command line: options, printing and exit codes (docs/command-line.md).
May use: every package except `django` and `testing`.
Start at: `commands.py`, which lists the commands.
"""

import gc
import os
import signal
import sys
from io import TextIOWrapper


def main() -> None:
    """Run `tidelog`."""
    # Process 1 receives only the signals for which it has installed a handler.
    is_process_1 = os.getpid() == 1
    if is_process_1:
        signal.signal(signal.SIGTERM, _exit_on_signal)
    # Ctrl-C during the imports ends the process without a traceback.
    has_python_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if has_python_handler:
        signal.signal(signal.SIGINT, _exit_on_signal if is_process_1 else signal.SIG_DFL)
    gc.disable()  # imports create many objects, and little garbage
    from tidelog.cli.commands import app_for
    from tidelog.cli.entry import owns_process

    gc.freeze()  # so that later collections skip them, including those at the exit
    gc.enable()
    if has_python_handler:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for stream in (sys.stdout, sys.stderr):
        # Characters that the terminal's encoding lacks are escaped instead of raising an error.
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    owns_process.set()
    app_for(sys.argv[1:])()


def _exit_on_signal(number: int, _frame: object) -> None:
    os._exit(128 + number)
