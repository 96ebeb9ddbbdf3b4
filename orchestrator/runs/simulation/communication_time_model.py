"""The exchange that a spec would use on an assumed network, and the time that it adds to each round."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from ripieno.orchestrator.runs.simulation.cluster_assumptions import Assumptions, CannotSimulate
from ripieno.orchestrator.runs.simulation.virtual_lease import BACKWARD_SHARE
from ripieno.orchestrator.spec import Spec, Train
from ripieno.orchestrator.spec.gradient_exchange_selection import choose_exchange
from ripieno.orchestrator.text_formatting import format_count, format_seconds
from ripieno.orchestrator.train.strategy.lease_messages import choose_lease_s
from ripieno.trainers.gradient_exchange.gradient_buckets import BUCKETS, LARGEST, SMALLEST

PAYLOAD_SHARE = 1448 / 1514
"""Fraction of a link's rate that TCP delivers with standard frames."""

CONTROL_HOPS = 4
"""Messages per round: a request and a reply, for the gradient and for the step."""

ENGINE_S_PER_WORKER, ENGINE_S_PER_PAIR = 1.6e-3, 3.3e-7
"""The engine's time per all-reduce round without a lease, as measured with 4 to 512 stub workers.

It sends each worker three requests, of which two list all gradients. The central exchange needs only the first.
"""

ENGINE_S_PER_LEASE, MEMBER_S, MEMBER_S_PER_WORKER = 9e-4, 1e-3, 4.7e-5
"""The engine's time per lease and worker, and a member's per step; from `scalability --part control_plane`."""

ELEMENT_BYTES = {"int32": 4, "float32": 4, "bfloat16": 2}
FLOAT_BYTES = 4


def estimate_control(spec: Spec, assumptions: Assumptions, round_s: float) -> tuple[float, str]:
    """Return the seconds that coordination adds to a round of `round_s`, and where that figure comes from."""
    if assumptions.control_seconds is not None:
        return assumptions.control_seconds, "given"
    workers, source = spec.section.max_worker_count, "from a benchmark; see --control-seconds"
    if choose_exchange(spec).path == "central":
        return workers * ENGINE_S_PER_WORKER / 3, source
    if spec.train is not None and spec.train.has_local_optimizer:
        return workers * ENGINE_S_PER_WORKER + workers**2 * ENGINE_S_PER_PAIR, source
    leases = min(round_s / choose_lease_s(workers), 1.0)
    return MEMBER_S + workers * (MEMBER_S_PER_WORKER + leases * ENGINE_S_PER_LEASE), source


def get_backward_share(train: Train) -> float:
    """Return the fraction of a gradient's time that is the backward pass of its last micro-batch."""
    return BACKWARD_SHARE / ceil(train.batch_size / (train.micro_batch_size or train.batch_size))


def estimate_exchange(spec: Spec, assumptions: Assumptions, parameters: float, gradient_s: float) -> tuple[float, str]:
    """Estimate the seconds that the exchange adds to a round.

    Args:
        spec: A `train` spec.
        assumptions: Assumptions that include a link rate.
        parameters: Number of trainable parameters.
        gradient_s: Mean time of a worker's forward and backward passes per result.
    Returns:
        The seconds, and a description of the assumptions.
    Raises:
        CannotSimulate: The spec uses a feature that the network model lacks, or there are more hosts than workers.
    """
    train = spec.train
    assert train is not None
    assert assumptions.link_gbps is not None
    workers = train.max_worker_count
    network = Network(
        assumptions.link_gbps * 1e9, assumptions.link_latency_seconds or 0.0, assumptions.hosts or workers, workers
    )
    if network.hosts > workers:
        raise CannotSimulate(
            f"--hosts is {network.hosts}, but there are only {workers} workers. Use at most {workers}."
        )
    for key, used in (("train.compression", train.compression), ("train.trainer", train.trainer)):
        if used is not None:
            raise CannotSimulate(
                f"--link-gbps cannot simulate the network traffic of a run that uses {key}. Remove --link-gbps or "
                f"{key}."
            )
    if choose_exchange(spec).path == "central":
        exchange_s = network.estimate_central_s(parameters * FLOAT_BYTES)
        method = "central: all gradients go to one host"
    else:
        buckets = ceil(parameters / min(max(parameters / BUCKETS, SMALLEST), LARGEST))
        backward_s = (
            0.0 if train.has_local_optimizer or train.fixed_gradients else gradient_s * get_backward_share(train)
        )
        exchange_s = network.estimate_collective_s(
            parameters * ELEMENT_BYTES[train.exchange_dtype], buckets, backward_s
        )
        method = f"ring all-reduce in {train.exchange_dtype}" + (", overlapped with backward" if backward_s else "")
    links = f"{format_count(network.hosts, 'hosts')} at {assumptions.link_gbps:g} Gbit/s"
    return (
        exchange_s,
        f"simulated: adds {format_seconds(exchange_s)} per round; {method}; {parameters:,.0f} parameters, {links}",
    )


@dataclass(frozen=True, slots=True)
class Network:
    """Hosts on one non-blocking switch. Transfers within a host take no time.

    Attributes:
        bits_per_s: Rate of each host's link, per direction.
        latency_s: One-way latency between hosts.
        hosts: Hosts with workers. The engine has a host of its own.
        workers: Total number of workers.
    """

    bits_per_s: float
    latency_s: float
    hosts: int
    workers: int

    def estimate_collective_s(self, size_bytes: float, buckets: int, backward_s: float) -> float:
        """Estimate the part of a bucketed ring all-reduce that the backward pass does not hide.

        Each link of a ring of n workers carries 2 (n - 1) / n gradients in each direction.

        Args:
            size_bytes: Size of a gradient on the wire.
            buckets: Number of equal buckets. They become ready at equal intervals and are sent one at a time.
            backward_s: Duration of the backward pass; 0 if the exchange starts after it.
        """
        if self.hosts == 1:
            return CONTROL_HOPS * self.latency_s
        sending_s = self._estimate_transfer_s(size_bytes * 2 * (self.workers - 1) / self.workers)
        hops = 2 * (self.hosts - 1) + 1  # the extra hop exchanges the bucket's exponents
        bucket_s = sending_s / buckets + hops * self.latency_s
        backlog_s = (buckets - 1) * max(bucket_s - backward_s / buckets, 0.0)
        return backlog_s + bucket_s + CONTROL_HOPS * self.latency_s

    def estimate_central_s(self, size_bytes: float) -> float:
        """Estimate a round's transfers over the engine's link, with the aggregator on a worker's host.

        The transfers are sequential: all gradients to the engine, and those from other hosts on to the aggregator; new
        weights back to the engine, and on to every other host. The optimizer state stays on the aggregator.

        Args:
            size_bytes: Size of a gradient, and of the weights.
        """
        copies = self.workers + self.workers * (1 - 1 / self.hosts) + 1 + (self.hosts - 1)
        return self._estimate_transfer_s(copies * size_bytes) + CONTROL_HOPS * self.latency_s

    def _estimate_transfer_s(self, size_bytes: float) -> float:
        return 8 * size_bytes / (self.bits_per_s * PAYLOAD_SHARE)
