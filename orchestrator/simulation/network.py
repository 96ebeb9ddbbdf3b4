"""The time that the exchange between hosts adds to a round, from link rate, link latency and model size."""

from __future__ import annotations

from dataclasses import dataclass

PAYLOAD_SHARE = 1448 / 1514
"""Of a link's rate that TCP delivers, with frames of the usual size."""

BACKWARD_SHARE = 2 / 3
"""Of a gradient's time."""

CONTROL_HOPS = 4
"""In a round: work to a worker and its answer, for the gradient and for the step."""


@dataclass(frozen=True, slots=True)
class Network:
    """Hosts on one switch that is never the limit. Transfers within a host take no time.

    Attributes:
        bits_per_s: Rate of each direction of each host's link.
        latency_s: One way, between two hosts.
        hosts: Hosts that have workers. The engine is on a further one.
        workers: In all.
    """

    bits_per_s: float
    latency_s: float
    hosts: int
    workers: int

    def estimate_collective_s(self, size_bytes: float, buckets: int, backward_s: float) -> float:
        """Estimate the part of a bucketed ring all-reduce that backward does not hide.

        Each link of a ring of n workers carries 2 (n - 1) / n gradients in each direction.

        Args:
            size_bytes: Of a gradient as it is sent.
            buckets: Equal parts of it. They become ready at equal intervals during backward and travel one at a time.
            backward_s: Duration of that backward pass; 0 where the exchange begins after it.
        """
        if self.hosts == 1:
            return CONTROL_HOPS * self.latency_s
        sending_s = self._estimate_transfer_s(size_bytes * 2 * (self.workers - 1) / self.workers)
        hops = 2 * (self.hosts - 1) + 1  # with one for the bucket's exponents
        bucket_s = sending_s / buckets + hops * self.latency_s
        backlog_s = (buckets - 1) * max(bucket_s - backward_s / buckets, 0.0)
        return backlog_s + bucket_s + CONTROL_HOPS * self.latency_s

    def estimate_central_s(self, size_bytes: float, state_bytes: float) -> float:
        """Estimate the transfers of a round over the engine's link, with the aggregator on a worker's host.

        They follow each other: all gradients to the engine, and those of other hosts from there to the aggregator; new
        weights and optimizer state back to the engine; the weights to each other host.

        Args:
            size_bytes: Of a gradient, and of the weights.
            state_bytes: Of the optimizer state.
        """
        copies = self.workers + self.workers * (1 - 1 / self.hosts) + 1 + (self.hosts - 1)
        return self._estimate_transfer_s(copies * size_bytes + state_bytes) + CONTROL_HOPS * self.latency_s

    def _estimate_transfer_s(self, size_bytes: float) -> float:
        return 8 * size_bytes / (self.bits_per_s * PAYLOAD_SHARE)
