"""In-memory generation of keys and certificates: a CA and its leaf certificates."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import NamedTuple, TypeAlias

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ripieno.cluster.certificates.name_validation import make_site_uri

AUTHORITY_DAYS = 3650
LEAF_DAYS = 365
BACKDATED = timedelta(days=1)
"""Certificates are valid from one day before issue, to tolerate clock skew."""

Names: TypeAlias = Sequence[x509.GeneralName]
Usage: TypeAlias = x509.ObjectIdentifier

CA_KEY_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)
LEAF_KEY_USAGE = x509.KeyUsage(
    digital_signature=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


class KeyPair(NamedTuple):
    """A P-256 private key and its certificate."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)


def make_authority(days: int = AUTHORITY_DAYS) -> KeyPair:
    """Create a CA that can sign leaf certificates only."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _make_name("ripieno authority")
    builder = (
        _make_builder(name, name, key, days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(CA_KEY_USAGE, critical=True)
    )
    return KeyPair(key, builder.sign(key, hashes.SHA256()))


def issue_server(authority: KeyPair, hosts: Sequence[str], days: int = LEAF_DAYS) -> KeyPair:
    """Issue a certificate for one or more hosts, valid for server authentication only."""
    names = [make_general_name(host) for host in hosts]
    return _issue_leaf(authority, hosts[0], names, ExtendedKeyUsageOID.SERVER_AUTH, days)


def issue_site(authority: KeyPair, site: str, days: int = LEAF_DAYS) -> KeyPair:
    """Issue a certificate for a site, valid for client authentication only."""
    names = [x509.UniformResourceIdentifier(make_site_uri(site))]
    return _issue_leaf(authority, site, names, ExtendedKeyUsageOID.CLIENT_AUTH, days)


def make_general_name(host: str) -> x509.GeneralName:
    """Return an IPAddress for an address and a DNSName otherwise, since TLS clients match them separately."""
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _issue_leaf(authority: KeyPair, name: str, names: Names, usage: Usage, days: int) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    builder = (
        _make_builder(_make_name(name), authority.certificate.subject, key, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(LEAF_KEY_USAGE, critical=True)
        .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()), critical=False)
    )
    return KeyPair(key, builder.sign(authority.key, hashes.SHA256()))


def _make_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: int
) -> x509.CertificateBuilder:
    """Start a certificate that expires in `days` days; a negative value gives an expired one."""
    now = datetime.now(UTC)
    ends = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, ends) - BACKDATED)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _make_name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common[:64])])
