"""Certificates for a server whose clients pin its key. As with an SSH host key, this trust does not expire.

Earlier releases gave clients a self-signed certificate for one year. Its name and key stay the trust anchor.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from ripieno.cluster.certificates.key_and_certificate_generation import CA_KEY_USAGE, KeyPair, issue_server

NEVER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The expiry of a certificate that has none (RFC 5280, 4.1.2.5)."""


def remove_expiry(certificate_pem: str, key_pem: str | None = None) -> str:
    """Return a self-signed certificate's equivalent that never expires.

    Args:
        key_pem: Its private key. A client has none and signs with a throwaway key, since TLS does not verify the
            signature of a trust anchor (RFC 5280, 6.1.1).
    Raises:
        ValueError: The certificate is malformed.
    """
    old = x509.load_pem_x509_certificate(certificate_pem.encode())
    if old.not_valid_after_utc == NEVER:
        return certificate_pem
    return _sign_again(old, ec.generate_private_key(ec.SECP256R1()) if key_pem is None else _load_key(key_pem))


def add_key_usage(certificate_pem: str, key_pem: str) -> str:
    """Return a self-signed certificate's equivalent that strict clients accept as an authority, as Python 3.13's do."""
    old, key = x509.load_pem_x509_certificate(certificate_pem.encode()), _load_key(key_pem)
    if any(isinstance(extension.value, x509.KeyUsage) for extension in old.extensions):
        return certificate_pem
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    return _sign_again(old, key, [CA_KEY_USAGE, identifier])


def _sign_again(
    old: x509.Certificate, key: ec.EllipticCurvePrivateKey, added: Sequence[x509.ExtensionType] = ()
) -> str:
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, old.not_valid_before_utc, NEVER, [*old.extensions]
    )
    for extension in added:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def issue_pinned_server(certificate_pem: str, key_pem: str, name: str, hosts: Sequence[str] = ()) -> KeyPair:
    """Issue a server certificate that verifies against every certificate that was ever made for the pinned key."""
    authority = KeyPair(_load_key(key_pem), x509.load_pem_x509_certificate(certificate_pem.encode()))
    # the first name is the subject, which must differ from the issuer
    return issue_server(authority, [f"{name}-server", name, *hosts], days=(NEVER - datetime.now(UTC)).days - 1)


def _load_key(key_pem: str) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(key_pem.encode(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key
