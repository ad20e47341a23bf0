"""`tidelog move-log`: moves an installation from Postgres to Kafka. `tidelog restore`: restores one there."""

from tidelog.move.copying import MoveRefused
from tidelog.move.forward import forward_commands
from tidelog.move.move import move_log

__all__ = ["MoveRefused", "forward_commands", "move_log"]
