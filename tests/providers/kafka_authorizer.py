"""A broker with Kafka's authorizer, and users who have no ACLs yet."""

import os
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from tests.providers.kafka_broker import JavaBroker, single_broker
from tests.providers.kafka_jars import jars, java
from tests.providers.ports import free_ports

_LOGIN = "org.apache.kafka.common.security.plain.PlainLoginModule"
_LOG_DENIALS = "-Dorg.slf4j.simpleLogger.log.kafka.authorizer.logger=info"


@dataclass(frozen=True, slots=True)
class Authorizer:
    """The broker.

    Attributes:
        address: a listener on which everybody may do everything.
        sasl_address: a listener for the users. Each one's password is its name.
        tool: Kafka's `kafka-acls.sh`.
    """

    address: str
    sasl_address: str
    tool: Path
    broker: JavaBroker

    def login(self, user: str) -> dict[str, str]:
        """Tidelog's settings for a user."""
        return {
            "log": f"kafka://{self.sasl_address}",
            "kafka_security_protocol": "SASL_PLAINTEXT",
            "kafka_sasl_username": user,
            "kafka_sasl_password": user,
        }

    def allow(self, user: str, *options: str) -> None:
        """Add ACLs, with the options of Kafka's tool."""
        command = [
            self.tool,
            "--bootstrap-server",
            self.address,
            "--add",
            "--allow-principal",
            f"User:{user}",
        ]
        subprocess.run([*command, *options], check=True, capture_output=True)

    def denials(self) -> set[str]:
        """What the broker has denied so far, whether or not a client has reported it."""
        lines = self.broker.log_file.read_text(encoding="utf-8").splitlines()
        return {line[line.index("Principal") :] for line in lines if "is Denied" in line}


@contextmanager
def running_authorizer(folder: Path, users: Sequence[str]) -> Iterator[Authorizer]:
    """Run the broker on Java, with its files in `folder`."""
    *ports, port = free_ports(3)
    properties = single_broker(*ports)
    address, sasl_address = properties["advertised.listeners"].partition("://")[2], f"127.0.0.1:{port}"
    passwords = " ".join(f'user_{user}="{user}"' for user in users)
    for name in ("listeners", "advertised.listeners"):
        properties[name] += f",USERS://{sasl_address}"
    properties["listener.security.protocol.map"] += ",USERS:SASL_PLAINTEXT"
    properties |= {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "listener.name.users.sasl.enabled.mechanisms": "PLAIN",
        "listener.name.users.plain.sasl.jaas.config": f"{_LOGIN} required {passwords};",
    }
    tool = folder / "kafka-acls.sh"
    quiet = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    command = [java(), quiet, "-Xmx64m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{jars()}/*"]
    tool.write_text(f'#!/bin/sh\nexec {shlex.join(command)} org.apache.kafka.tools.AclCommand "$@"\n')
    tool.chmod(0o700)
    broker = JavaBroker(folder, properties)
    broker.address = address
    try:
        with patch.dict(os.environ, JAVA_TOOL_OPTIONS=_LOG_DENIALS):
            broker.start()
        yield Authorizer(address, sasl_address, tool, broker)
    finally:
        broker.stop()
