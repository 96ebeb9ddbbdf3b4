"""Preflight check of cluster capacity. Ray is imported lazily, so an unreadable spec fails without it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.validation_errors import Violation

if TYPE_CHECKING:
    from ripieno.cluster.launchers import CannotFit, ResourceRequest


def make_capacity_check(prestart: Prestart) -> Callable[[Spec], Iterator[Violation]]:
    """Return a check that reports why the cluster can never fit a spec's run."""

    def iter_violations(spec: Spec) -> Iterator[Violation]:
        from ripieno.cluster.launchers import CannotFit, ClusterError, NoCluster
        from ripieno.orchestrator.runtime.workers.federated_server_settings import check_site_address
        from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE

        try:
            _warn_of_unused_gpus(spec, prestart, _check_fits(spec, prestart).get("GPU", 0.0))
        except CannotFit as error:
            why = _explain_excess(spec, prestart, error)
            yield Violation(((spec.verb, "workers"), ("resources", "per_worker")), f"{spec.verb}.workers: {why}")
        except ClusterError as error:
            # A controller never retries an invalid spec, but does retry a run whose workers could not be launched.
            if not (isinstance(error, NoCluster) and NODES_VARIABLE in os.environ):
                yield Violation(((),), str(error))
        if why := check_site_address(spec):
            yield Violation((("serve", "address"),), f"serve.address: {why}")

    return iter_violations


def _explain_excess(spec: Spec, prestart: Prestart, error: CannotFit) -> str:
    from ripieno.orchestrator.runs.preflight.resource_hints import suggest_fit

    if options := suggest_fit(spec, _list_nodes(prestart)):
        return f"this run needs {error.needed} at once, but {error.available}. It fits with {options}"
    return str(error)


def _list_nodes(prestart: Prestart) -> Sequence[ResourceRequest]:
    """Return the nodes for a hint, or none if the cluster no longer responds."""
    from ripieno.cluster.launchers import ClusterError
    from ripieno.cluster.launchers.capacity_check import list_node_resources
    from ripieno.cluster.launchers.ray_connection import get_script_address

    try:
        return list_node_resources(prestart.address or get_script_address())
    except ClusterError:
        return ()


def _warn_of_unused_gpus(spec: Spec, prestart: Prestart, available: float) -> None:
    """Warn unless the spec asks for no GPU, or a controller shares the GPUs among runs."""
    from ripieno.orchestrator.runs.preflight.resource_hints import count_used_gpus, suggest_more_gpus
    from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE

    per_worker = spec.resources.per_worker
    declines = "gpu" in per_worker.model_fields_set and not per_worker.gpu
    if not available or declines or spec.served or NODES_VARIABLE in os.environ:
        return
    if (used := count_used_gpus(spec)) < available:
        options = suggest_more_gpus(spec, _list_nodes(prestart))
        hint = {"so": f"to use more, pass {options}"} if options else {}
        Warn.SLOWER.emit("gpus_unused", used=used, available=int(available), **hint)


def require_capacity(spec: Spec, prestart: Prestart) -> Mapping[str, float]:
    """Return the cluster's total resources, after checking that the run fits.

    Raises:
        NoPlace: The cluster is unreachable or can never fit the run, or the address for sites cannot be bound.
    """
    from ripieno.cluster.launchers import ClusterError
    from ripieno.orchestrator.runtime.workers.federated_server_settings import check_site_address

    if why := check_site_address(spec):
        raise NoPlace(why)
    try:
        return _check_fits(spec, prestart)
    except ClusterError as error:
        raise NoPlace(str(error)) from error


def _check_fits(spec: Spec, prestart: Prestart) -> Mapping[str, float]:
    """Check capacity. If a controller placed the run, absent nodes are ignored: the run waits for them."""
    if spec.of_files:  # merged in this process
        return {}
    from ripieno.cluster.launchers import check_fits
    from ripieno.cluster.launchers.ray_connection import get_script_address
    from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE, list_initial_resources

    if prestart.address is not None:
        prestart.wait()
    needs = () if NODES_VARIABLE in os.environ else list_initial_resources(spec)
    return check_fits(prestart.address or get_script_address(), needs, may_grow=True)


def start_nodes(spec: Spec, prestart: Prestart) -> Iterator[Violation]:
    """Have an autoscaler start all the nodes that a run lacks at once, before the dry run takes one of them."""
    from ripieno.cluster.launchers import CannotFit, ClusterBusy, ClusterError, read_cluster
    from ripieno.cluster.launchers.ray_reservations_and_actors import Reservation
    from ripieno.orchestrator.runtime.workers.resource_reservations import (
        NODES_VARIABLE,
        get_wait_limit_s,
        list_initial_resources,
    )

    if prestart.address is None or prestart.only_checks or NODES_VARIABLE in os.environ:
        return
    try:
        prestart.begin(spec)
        prestart.wait()
        if autoscaler := read_cluster(prestart.address).autoscaler:
            with closing(Reservation(list_initial_resources(spec), spec.resources.placement, autoscaler)) as gang:
                gang.acquire(lambda waited_s: waited_s < get_wait_limit_s(spec))
    except (CannotFit, ClusterBusy) as error:
        yield Violation(((spec.verb, "workers"), ("resources", "per_worker")), f"{spec.verb}.workers: {error}")
    except ClusterError:  # the capacity check reports it
        return
