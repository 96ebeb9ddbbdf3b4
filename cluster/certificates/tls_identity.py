"""Loading and validation of a server's or site's TLS identity."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from ripieno.cluster.certificates.key_and_certificate_generation import KeyPair, make_general_name
from ripieno.cluster.certificates.name_validation import SITE, parse_site_uris

AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.pem", "cert.pem", "key.pem"


class CertificateInvalid(Exception):
    """A certificate or key file is missing, malformed, or does not match another file."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(file, problem)
        self.file, self.problem = file, problem

    def __str__(self) -> str:
        return f"{self.file}: {self.problem}"


@dataclass(frozen=True, slots=True)
class Identity:
    """A folder with a key, its certificate and the trusted CA certificate.

    Attributes:
        name: The site's name, or the server's first host.
    """

    name: str
    folder: Path
    valid_until: datetime

    @property
    def authority_file(self) -> Path:
        return self.folder / AUTHORITY_FILE

    @property
    def certificate_file(self) -> Path:
        return self.folder / CERTIFICATE_FILE

    @property
    def key_file(self) -> Path:
        return self.folder / KEY_FILE

    @property
    def files(self) -> tuple[Path, Path, Path]:
        """The CA certificate, key and certificate, in gRPC's order."""
        return self.authority_file, self.key_file, self.certificate_file


def load_site(folder: Path) -> Identity:
    """Load a site's folder, as created by `init`. Raises CertificateInvalid."""
    pair = _load_verified(folder)
    sites = parse_site_uris(_get_alt_names(pair.certificate).get_values_for_type(x509.UniformResourceIdentifier))
    if len(sites) != 1:
        raise CertificateInvalid(
            str(folder / CERTIFICATE_FILE),
            f"is not a site certificate (no {SITE}… name); use one of the site-NAME folders that `ripieno certs "
            "init` created",
        )
    return Identity(sites[0], folder, pair.certificate.not_valid_after_utc)


def load_server(folder: Path, host: str) -> Identity:
    """Load a server's folder, as created by `init`. Raises CertificateInvalid.

    Args:
        host: The address that the server listens on; "0.0.0.0" and "::" match any certificate.
    """
    pair = _load_verified(folder)
    names = get_certificate_hosts(pair.certificate)
    if not names:
        raise CertificateInvalid(
            str(folder / CERTIFICATE_FILE),
            "is not a server certificate; use the 'server' folder that `ripieno certs init` created",
        )
    if host not in ("", "0.0.0.0", "::") and make_general_name(host) not in names:
        raise CertificateInvalid(
            str(folder / CERTIFICATE_FILE),
            f"was issued for {format_hosts(names)}, not for {host}, so sites would reject the server at that address; "
            "use a listed host, or reissue the certificate with `ripieno certs init`",
        )
    return Identity(format_hosts(names[:1]), folder, pair.certificate.not_valid_after_utc)


def get_certificate_hosts(certificate: x509.Certificate) -> list[x509.GeneralName]:
    """Return the host names and addresses in a server certificate."""
    return [name for name in _get_alt_names(certificate) if isinstance(name, x509.DNSName | x509.IPAddress)]


def format_hosts(names: list[x509.GeneralName]) -> str:
    return ", ".join(str(name.value) for name in names)


def read_pair(certificate_file: Path, key_file: Path) -> KeyPair:
    """Read a certificate and its private key. Raises CertificateInvalid."""
    certificate = read_certificate(certificate_file)
    try:
        key = load_pem_private_key(_read(key_file), password=None)
    except (ValueError, TypeError) as error:
        raise CertificateInvalid(str(key_file), f"is not an unencrypted PEM private key ({error})") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise CertificateInvalid(
            str(key_file),
            f"does not match {certificate_file.name} in the same folder; copy the key and the certificate again "
            "from the folder that `ripieno certs init` created",
        )
    return KeyPair(key, certificate)


def read_certificate(file: Path) -> x509.Certificate:
    """Read a PEM certificate. Raises CertificateInvalid."""
    try:
        return x509.load_pem_x509_certificate(_read(file))
    except ValueError as error:
        raise CertificateInvalid(str(file), f"is not a PEM certificate ({error})") from error


def require_valid_now(certificate: x509.Certificate, file: Path) -> None:
    """Raise CertificateInvalid if the certificate has expired or is not yet valid."""
    now = datetime.now(UTC)
    first, last = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now > last:
        raise CertificateInvalid(
            str(file),
            f"expired on {last:%Y-%m-%d}; remove the certificate and its key, and run `ripieno certs init` again",
        )
    if now < first:
        raise CertificateInvalid(str(file), f"is not valid before {first:%Y-%m-%d}; check this machine's clock")


def _load_verified(folder: Path) -> KeyPair:
    """Read the folder's key and certificate and verify them against its CA. Raises CertificateInvalid."""
    authority = read_certificate(folder / AUTHORITY_FILE)
    pair = read_pair(folder / CERTIFICATE_FILE, folder / KEY_FILE)
    require_valid_now(authority, folder / AUTHORITY_FILE)
    require_valid_now(pair.certificate, folder / CERTIFICATE_FILE)
    try:
        pair.certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        raise CertificateInvalid(
            str(folder / CERTIFICATE_FILE),
            f"was not signed by the CA in {AUTHORITY_FILE} in the same folder; "
            "copy the whole folder again from the one that `ripieno certs init` created",
        ) from None
    return pair


def _get_alt_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise CertificateInvalid(str(file), f"cannot be read ({error.strerror or error})") from None
