"""A torture run from the command line.

    python -m tests.torture --seconds 600 --seed 42

Exits with 0 if no rule was broken. The logs of all processes stay in the folder that it prints.
"""

import sys
import tempfile
from pathlib import Path

from tests.torture.run import Options, arguments, execute


def main() -> int:
    """Run it from the command line."""
    parser = arguments("tests.torture", __doc__, 600.0)
    parser.add_argument("--log", choices=("kafka", "postgres"), default="kafka")
    parser.add_argument("--up", action="store_true", help="run engines and workers together, in `tidelog up`")
    given = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="tidelog-torture-"))
    options = Options(
        given.seed, given.seconds, settle_seconds=given.settle_seconds, repacks=True, pipes=True, up=given.up
    )
    outcome = execute("Torture", options, given.log, folder)
    return 1 if outcome is None or outcome.problems else 0


if __name__ == "__main__":
    sys.exit(main())
