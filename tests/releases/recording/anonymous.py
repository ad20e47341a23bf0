"""Runs `tidelog` without the host's name and paths, which it would write into worker ids and tracebacks."""

import socket
import traceback
from pathlib import Path

from tidelog.cli import main

_format_frame = traceback.StackSummary.format_frame_summary


def _format_without_folder(stack, frame, **options):
    return _format_frame(stack, frame, **options).replace(frame.filename, Path(frame.filename).name)


if __name__ == "__main__":
    socket.gethostname = lambda: "host"
    traceback.StackSummary.format_frame_summary = _format_without_folder
    main()
