"""Seals the result of a watched job for the client that enqueued the job (docs/protocol/commands.md).

Every client may send any command and read all replies, but need not have the right to read outputs. So the
`command_id` of an enqueue can be the digest of a secret, and only that secret gets and opens the result.
The secret is on `commands`, whose readers see all outputs in the reports of workers anyway.

The cipher is AES-SIV, which needs no nonce. So the core can seal without randomness.
"""

from base64 import b64decode, b64encode
from hashlib import sha256
from typing import TYPE_CHECKING

from tidelog_events.identity import CommandId
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV


def command_id_for(secret: str) -> CommandId:
    """The `command_id` of an enqueue whose result this secret opens."""
    return CommandId(sha256(secret.encode()).hexdigest()[:32])


def seal(text: bytes, secret: str, job_id: str, state: JobState) -> str | None:
    """Encrypt a result. It is JSON and so never empty, which OpenSSL's AES-SIV mishandles."""
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        return b64encode(_cipher(secret).encrypt(text, [job_id.encode(), state.encode()])).decode()
    except UnsupportedAlgorithm:  # OpenSSL in FIPS mode. The client then reads the result from Postgres.
        return None


def unseal(sealed: str, secret: str, job_id: str, state: JobState) -> bytes | None:
    """The inverse of `seal`. None if the result was changed, or belongs to another job or state."""
    from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm

    try:
        return _cipher(secret).decrypt(b64decode(sealed), [job_id.encode(), state.encode()]) or None
    except InvalidTag, UnsupportedAlgorithm, ValueError:
        return None


def _cipher(secret: str) -> AESSIV:
    # Most processes never seal, so they need not wait for these imports.
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return AESSIV(HKDF(SHA256(), 64, None, b"tidelog result").derive(secret.encode()))
