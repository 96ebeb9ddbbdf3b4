"""A site's command-line configuration, and its validation."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from ripieno.cluster.certificates import CertificateInvalid, Identity, load_site
from ripieno.cluster.worker_connections import Address, AddressInvalid
from ripieno.orchestrator.federate.sites.site_errors import CannotJoin

CONNECT_TIMEOUT_S = 600.0
"""Time to keep retrying an unreachable server, before a run and between runs."""


@dataclass(frozen=True, slots=True)
class SiteConfig:
    """A site's configuration.

    Attributes:
        address: The server's host:port.
        certificates: The site's folder from `ripieno certs init`.
        data: The value for the task's `folder` attribute.
        task: The only task to accept, as package.module:Class; "" accepts any.
        folders: Import folders for tasks.
        device: The torch device.
        patience_s: Time to keep retrying an unreachable server.
        once: Exit after one run.
        processes: Number of processes over which the model is sharded, >= 1.
        spec: The only spec to accept; None needs `trust_server`.
        state: The folder of the budget and the logs; None for the user's default.
        epsilon: The owner's privacy budget over all runs, if it is lower than the spec's.
        new_budget: Start a privacy budget, if none is counted yet.
        trust_server: Let the server choose all settings, in place of `spec`.
    """

    address: str
    certificates: Path
    data: Path
    task: str = ""
    folders: tuple[Path, ...] = ()
    device: str = "cpu"
    patience_s: float = CONNECT_TIMEOUT_S
    once: bool = False
    processes: int = 1
    spec: Path | None = None
    state: Path | None = None
    epsilon: float | None = None
    new_budget: bool = False
    trust_server: bool = False


def check_config(site: SiteConfig) -> tuple[Identity, Address]:
    """Validate the configuration before connecting. Raises CannotJoin with all problems."""
    import torch

    reasons: list[str] = []
    address = identity = None
    try:
        address = Address.from_text(site.address)
    except AddressInvalid as error:
        reasons.append(str(error))
    if not site.data.exists():
        reasons.append(f"--data {site.data}: the path does not exist; give the folder that holds this site's data")
    try:
        identity = load_site(site.certificates)
    except CertificateInvalid as error:
        reasons.append(str(error))
    if site.spec is None and not site.trust_server:
        reasons.append(
            "--spec is missing: pass the run's spec as --spec FILE, once you have read it. Otherwise the server "
            "chooses all settings, with which it can recover this site's records and have it call any module. "
            "To allow that, pass --trust-server"
        )
    if site.spec is not None and site.trust_server:
        reasons.append(f"--trust-server accepts any spec, but --spec only {site.spec}; remove one of them")
    if site.task and not all(site.task.partition(":")):
        reasons.append(f"--task {site.task}: write it as package.module:Class")
    if site.epsilon is not None and not site.epsilon > 0:
        reasons.append(f"--epsilon {site.epsilon:g}: give a number above 0")
    try:
        torch.empty(0, device=site.device)
    except Exception:  # the exception type depends on the device
        reasons.append(f"--device {site.device}: torch cannot use this device; use cpu, or cuda if there is a GPU")
    if identity is None or address is None or reasons:
        raise CannotJoin("\n".join(reasons))
    return identity, address
