"""The version of aiokafka that works. The extra `kafka` has the same bounds."""

from typing import Final

from tidelog.log.kafka.options import WrongKafkaOptions

SUPPORTED: Final = "0.15"


class UnsupportedAiokafka(WrongKafkaOptions):
    """The installed aiokafka is too old or too new."""


def check_aiokafka() -> None:
    """Raise `UnsupportedAiokafka`. Call it before importing a module that relies on aiokafka's internals."""
    from aiokafka import __version__

    if ".".join(__version__.split(".")[:2]) != SUPPORTED:
        raise UnsupportedAiokafka(
            f"Tidelog needs aiokafka {SUPPORTED}, but {__version__} is installed, so run"
            f" `pip install 'aiokafka=={SUPPORTED}.*'`."
        )
