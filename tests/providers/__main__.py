"""Installs the programs that the tests need. `make test` runs it once, before the processes of pytest start.

If one of those ended the run for a failed installation, pytest would show an internal error, not the cause.
"""

from __future__ import annotations

import sys

from tests.providers.kafka import prepare
from tests.providers.kafka_jars import NoBroker
from tests.providers.packages import (
    CommandFailed,
    find_chromium,
    find_compose,
    find_kubectl,
    find_program,
    find_promtool,
)

INSTALLERS = {
    "Kafka": prepare,
    "PgBouncer": lambda: find_program("pgbouncer"),
    "curl": lambda: find_program("curl"),
    "Chromium": find_chromium,
    "promtool": find_promtool,
    "Docker Compose": find_compose,
    "kubectl": find_kubectl,
}
"""Without the right to install, all but the first do nothing. The tests that need the program then say so."""


def main() -> None:
    for name, installer in INSTALLERS.items():
        try:
            installer()
        except (NoBroker, CommandFailed) as error:
            sys.exit(f"The tests need {name}, which could not be installed. {error}")


if __name__ == "__main__":
    main()
