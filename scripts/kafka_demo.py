"""Runs `tidelog demo` on a Kafka broker that exists only for this run: `make demo LOG=kafka`."""

import os
import signal
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.providers.kafka import running_own_kafka
from tests.providers.kafka_jars import NoBroker

from tidelog.cli.commands import app


def main() -> None:
    """Start a broker, run the demonstration with this script's arguments, and exit with its code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print("Starting a Kafka broker. The first run downloads it.", flush=True)  # noqa: T201
    # The killed observer keeps its partitions for this long. Other brokers allow no less than 6 s.
    os.environ.setdefault("TIDELOG_KAFKA_SESSION_TIMEOUT", "3s")
    try:
        with TemporaryDirectory(prefix="tidelog-kafka-") as folder, running_own_kafka(Path(folder)) as broker:
            app(["demo", "--log", f"kafka://{broker.address}", *sys.argv[1:]], prog_name="tidelog")
    except NoBroker as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
