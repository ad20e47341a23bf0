"""Leader epochs, which tell where a partition has lost its end (KIP-320). Only Kafka has them.

Each new leader of a partition, even the same broker after a restart, writes under a higher epoch. So a
partition has lost records if an epoch now ends before an offset that was read in it. Whatever it has from
that end on was written afterwards.
"""

from abc import ABC, abstractmethod

from tidelog.log.port import Reader, TopicPartition


class EpochLog(ABC):
    """A `Log` with epochs."""

    @abstractmethod
    async def epoch_end(self, tp: TopicPartition, epoch: int) -> int | None:
        """The offset after the records of this epoch and all earlier ones. None if the log does not tell."""

    @abstractmethod
    def follow_epochs(self, reader: Reader, epochs: dict[str, int]) -> None:
        """Make a new reader raise `OffsetOutOfRange` at a lost end, even if the partition has grown again.

        It must read one partition of each topic. It keeps the newest epoch of each in `epochs`.
        """
