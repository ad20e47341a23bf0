"""A listener of a test broker with TLS and SASL."""

import json
import time
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from pathlib import Path

from tests.providers.certificates import make_certificate

_JAAS = "org.apache.kafka.common.security.plain.PlainLoginModule"
_OAUTH = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"


@dataclass(frozen=True, slots=True)
class SecuredListener:
    """Its address, with the certificate and credentials for clients."""

    address: str
    ca_file: Path
    username: str
    password: str

    def properties(self) -> dict[str, str]:
        """The broker's settings for this listener."""
        prefix = "listener.name.secured"
        user = f'user_{self.username}="{self.password}"'
        own_token = 'unsecuredLoginStringClaim_sub="broker"'  # noqa: S105 - not a secret
        return {
            f"{prefix}.sasl.enabled.mechanisms": "PLAIN,OAUTHBEARER",
            f"{prefix}.oauthbearer.sasl.jaas.config": f"{_OAUTH} required {own_token};",
            f"{prefix}.plain.sasl.jaas.config": f"{_JAAS} required {user};",
            f"{prefix}.ssl.keystore.type": "PEM",
            f"{prefix}.ssl.keystore.location": str(self.ca_file.with_name("keystore.pem")),
        }


def make_token(seconds: float = 3_600) -> str:
    """A JWT that expires after some time. It is unsigned, as Kafka's default validator expects."""
    parts = {"alg": "none"}, {"sub": "ann", "exp": time.time() + seconds}
    return "".join(urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts)


def make_listener(address: str, folder: Path) -> SecuredListener:
    """A listener on this host, with its files in a folder."""
    certificate = make_certificate(folder)
    keystore = folder / "keystore.pem"
    keystore.write_text(certificate.key_file.read_text() + certificate.file.read_text())
    return SecuredListener(address, certificate.file, "ann", "open sesame")
