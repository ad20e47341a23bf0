"""Explains why TLS has failed on a new connection. The log in Kafka uses it too."""

import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""


def explain_tls(error: BaseException, certificate_file: str | None) -> str | None:
    """The cause and its remedy, or None if nothing points to TLS.

    Args:
        error: why the connection failed. With TLS 1.3 a server rejects a client after the handshake, so
            drivers report a lost connection, whose cause is the server's alert.
        certificate_file: the client's certificate, if it has one.
    """
    cause = error.__cause__ or error
    if isinstance(cause, ssl.SSLCertVerificationError):
        if cause.verify_code == _EXPIRED:
            return "the certificate of the server, or of its authority, has expired. Renew it"
        return None
    # Java's TLS alert does not say that a certificate has expired, and a connection reset may arrive before
    # any alert. So read the expiry date from the certificate file.
    is_dropped = isinstance(cause, ssl.SSLError | ConnectionResetError | BrokenPipeError | EOFError)
    if is_dropped and certificate_file and (expiry := _expired_at(certificate_file)):
        return f"the client certificate {certificate_file} expired on {expiry}. Renew it"
    if isinstance(cause, ssl.SSLError) and cause.errno != ssl.SSL_ERROR_EOF:
        return (
            f"TLS failed with {cause}. Check the client's certificate and key, and the server's TLS settings"
        )
    return None


def _expired_at(file: str) -> str | None:
    from cryptography import x509  # its import is slow, and only a failed connection needs it

    try:
        expiry = x509.load_pem_x509_certificate(Path(file).read_bytes()).not_valid_after_utc
    except OSError, ValueError:
        return None
    return f"{expiry:%Y-%m-%dT%H:%M:%SZ}" if expiry < datetime.now(UTC) else None
