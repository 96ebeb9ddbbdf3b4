"""A private certificate authority (CA) for mutual TLS between a server and its sites."""

from ripieno.cluster.certificates.ca_folder import init_certificates
from ripieno.cluster.certificates.name_validation import parse_site_uris
from ripieno.cluster.certificates.tls_identity import CertificateInvalid, Identity, load_server, load_site

__all__ = ["CertificateInvalid", "Identity", "init_certificates", "load_server", "load_site", "parse_site_uris"]
