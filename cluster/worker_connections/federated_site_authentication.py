"""Sites: workers that connect on their own, authenticate by certificate, and may access only their own work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ripieno.cluster.certificates import Identity
from ripieno.cluster.worker_connections.addresses_and_credentials import Address, SessionCredentials
from ripieno.protos import ripieno_pb2 as pb

DECLINED = "the site cannot take part: "
"""The start of the Goodbye of a site that does not accept the run."""

GRACE_S = 30.0
"""Time that a site gets to reconnect. A new process with its name ends the wait."""

HEARTBEAT_S = 10.0
"""Minimum interval between gRPC pings with sites, which may be distant and whose proxy needs the GIL. The server sets
the heartbeat interval separately.
"""


@dataclass(frozen=True, slots=True)
class Sites:
    """Configuration of the sites that may connect to a run.

    Attributes:
        names: The allowlist. Other sites are rejected even with a valid certificate.
        settings: JSON sent to each site.
        role: The only role that sites may take.
        refused: Called on the server's thread with a rejected site's name (or host) and the reason. Must not block or
            raise.
    """

    address: Address
    identity: Identity
    names: frozenset[str]
    settings: bytes = b"{}"
    role: str = "worker"
    grace_s: float = GRACE_S
    refused: Callable[[str, str], None] = lambda who, reason: None

    def explain_rejection(self, site: str, hello: pb.Hello) -> str:
        """Return why the certified site's Hello is rejected, or ""."""
        if hello.worker != site:
            return (
                f"the certificate is for site {site!r}, but the worker is named {hello.worker!r}; "
                "use this site's own certificate folder"
            )
        if site not in self.names:
            return (
                f"site {site!r} is not in this run's list of sites (serve.sites in the spec); "
                "ask the run's owner to add it"
            )
        if hello.role != self.role:
            return f"a site must have role {self.role!r}, got {hello.role!r}"
        if hello.slots != 1:
            return (
                f"a site must run exactly 1 computation at a time, got {hello.slots}; connect with `ripieno site join`"
            )
        return ""


def make_site_credentials(address: Address, identity: Identity, memory: Path) -> SessionCredentials:
    """Return a site's connection details. `memory` is the prefix of its own value folder."""
    return SessionCredentials(
        run="",
        secret="",
        socket="",
        folder=str(memory),
        address=str(address),
        heartbeat_s=HEARTBEAT_S,
        own_files=tuple(str(file.absolute()) for file in identity.files),
    )
