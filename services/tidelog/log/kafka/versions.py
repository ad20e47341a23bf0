"""The versions of aiokafka that work. The extras `kafka` and `faust` have the same bounds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tidelog.log.kafka.options import WrongKafkaOptions

FOR_TIDELOG: Final = ("0.14", "0.15")
FOR_FAUST: Final = ("0.14",)
"""Faust imports `parse_kafka_version`, which aiokafka 0.15 has removed."""


class UnsupportedAiokafka(WrongKafkaOptions):
    """The installed aiokafka is too old or too new."""


def check_aiokafka(user: str = "Tidelog", supported: Sequence[str] = FOR_TIDELOG) -> None:
    """Raise `UnsupportedAiokafka`. Call it before importing a module that relies on aiokafka's internals."""
    from aiokafka import __version__

    if ".".join(__version__.split(".")[:2]) not in supported:
        raise UnsupportedAiokafka(
            f"{user} needs aiokafka {' or '.join(supported)}, but {__version__} is installed, so run"
            f" `pip install 'aiokafka=={supported[-1]}.*'`."
        )
