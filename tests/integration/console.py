"""The tools that come with Kafka."""

from tests.providers.kafka_jars import jars, java

PRODUCER = "org.apache.kafka.tools.ConsoleProducer"
_HEAP = ["-Xmx128m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


def java_command(main: str, *options: str) -> list[str]:
    """The command line of a tool, as in its shell script."""
    level = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    return [java(), *_HEAP, level, "-cp", f"{jars()}/*", main, *options]
