"""Certificates for 127.0.0.1."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


@dataclass(frozen=True, slots=True)
class Certificate:
    """The files of a certificate."""

    file: Path
    key_file: Path


def make_certificate(folder: Path) -> Certificate:
    """Create a self-signed certificate in a folder. It can also sign others."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=tidelog-tests")
    unused = "content_commitment key_encipherment data_encipherment key_agreement crl_sign"
    others = dict.fromkeys([*unused.split(), "encipher_only", "decipher_only"], False)
    builder = (
        x509.CertificateBuilder(issuer_name=name, subject_name=name)
        # Python demands these of an authority.
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.KeyUsage(digital_signature=True, key_cert_sign=True, **others), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _sign(builder, key, key, folder, days=2)


def issue(authority: Certificate, folder: Path, *, is_expired: bool = False) -> Certificate:
    """Create a certificate that an authority has signed, with a new key."""
    signer = serialization.load_pem_private_key(authority.key_file.read_bytes(), None)
    builder = x509.CertificateBuilder(
        issuer_name=x509.load_pem_x509_certificate(authority.file.read_bytes()).subject,
        subject_name=x509.Name.from_rfc4514_string("CN=ann"),
    )
    return _sign(
        builder, ec.generate_private_key(ec.SECP256R1()), signer, folder, days=-1 if is_expired else 1
    )


def _sign(builder: x509.CertificateBuilder, key, signer, folder: Path, *, days: int) -> Certificate:
    now, pem = datetime.now(UTC), serialization.Encoding.PEM
    certificate = (
        builder.public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=2))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
        .sign(signer, hashes.SHA256())
    )
    folder.mkdir(exist_ok=True)
    made = Certificate(folder / "certificate.pem", folder / "key.pem")
    made.file.write_bytes(certificate.public_bytes(pem))
    made.key_file.write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return made
