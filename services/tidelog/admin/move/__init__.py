"""`tidelog move-log`: moves an installation from Postgres to Kafka. `tidelog restore`: restores one there."""

from tidelog.admin.move.copying import MoveRefused
from tidelog.admin.move.forward import forward_commands
from tidelog.admin.move.move import move_log

__all__ = ["MoveRefused", "forward_commands", "move_log"]
