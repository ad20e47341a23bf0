"""When a worker repeats a claim, a report or a step that has no reply.

A late reply does not show that a command is lost, and a repeat makes a slow network or engine fall further
behind. So a worker repeats a command soon only if it is *in doubt*:

- An engine has announced with `hello` that it took over the command's partition. Long polls do not survive a
  takeover, and a crash of Postgres, which loses the latest commands, always causes one.
- The log has not confirmed the command's append.

One long timeout covers the remaining losses, such as replies that expired before a frozen worker read them.
"""

from typing import Final

DOUBT_SECONDS: Final = 2.0
"""How long a worker still waits for the reply to a command in doubt. The log usually has the command, and the
engine then replies within this time, so that a rollout causes few repeats."""
TIMEOUT_SECONDS: Final = 30.0
"""How long a worker waits for the reply to any other command."""
