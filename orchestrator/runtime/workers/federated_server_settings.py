"""Server settings for a run's sites, derived from its spec."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from ripieno.cluster.certificates import CertificateInvalid, load_server
from ripieno.cluster.worker_connections import Address, AddressInvalid
from ripieno.cluster.worker_connections.federated_site_authentication import Sites
from ripieno.orchestrator.engine.core.messages import WORKER
from ripieno.orchestrator.engine.storage.rejected_connection_log import RejectionLog
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.model_execution_options import ComputeOptions


def build_site_settings(spec: Spec, run: str, paths: Sequence[str]) -> Sites | None:
    """Return the site settings, or None if the run has no sites. Raises NoPlace for a bad address or certificate."""
    serve = spec.served
    if serve is None:
        return None
    try:
        address = Address.from_text(serve.address)
        identity = load_server(Path(serve.certificates) / "server", address.host)
    except (AddressInvalid, CertificateInvalid) as error:
        raise NoPlace(f"sites cannot be served: {error}") from error
    settings = TaskSettings(
        spec.task,
        spec.seed,
        spec.threads,
        deterministic=spec.deterministic,
        compute=_describe_server_model(spec, paths),
    ).encode_for_sites()
    rejections = RejectionLog(RunFolder(Path(spec.state).resolve() / run).rejection_log)
    return Sites(address, identity, frozenset(serve.sites), settings, WORKER, refused=rejections)


def _describe_server_model(spec: Spec, paths: Sequence[str]) -> ComputeOptions:
    """Return the options with the classes and columns of the server's data, which every site must follow."""
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask

    description = LocalTask(spec, paths).describe_data()
    labels = json.dumps(description.labels) if description.labels and description.interface.classes else ""
    interface = replace(description.interface, task="")  # a site may fit the preprocessing to its own data
    return replace(spec.compute, labels=labels, interface=interface.to_json())


def check_site_address(spec: Spec) -> str:
    """Try to listen on the run's site address. Return an error message, or "" on success."""
    serve = spec.served
    if serve is None:
        return ""
    try:
        Address.from_text(serve.address).listen().close()
    except AddressInvalid:
        return ""  # reported by spec validation
    except OSError as error:
        return describe_listen_error(serve.address, error)
    return ""


def describe_listen_error(address: str, error: OSError) -> str:
    """Format the error for an address that cannot be bound."""
    reason = error.strerror or error
    return (
        f"cannot listen for sites on {address}: {reason}. Check that the address belongs to this machine and is free."
    )
