"""Owns: the log on Kafka.
May use: the rest of `log`, `util`, the messages, and aiokafka, which `options.py` must not import.
Start at: `log.py`.

Only `patches/` may change aiokafka or use its private names.
"""

from tidelog.log.kafka.options import KafkaOptions, KafkaReplication, KafkaSecurity

__all__ = ["KafkaOptions", "KafkaReplication", "KafkaSecurity"]
