"""The checksums of a replica's weights, which serve two checks with one pass over the parameters."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ripieno.trainers.tensors.checksums import sum_all_bits, sum_bits, view_words
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS, Layout

CHECKSUM_BITS = 52  # a metric is a float64


class WeightChecksums:
    """Each parameter's checksum reveals a forward pass that modifies it, and their sum a replica that differs.

    A version of the weights is one mapping: pass a new one after each update of its tensors. The compute thread calls
    `sum_parameters`, and the exchange thread `sum_weights`. Each field is replaced whole, so they need no lock.
    """

    def __init__(self) -> None:
        self._parts: tuple[Tensor, Sequence[Tensor]] | None = None  # a flat tensor, and a view of each parameter
        self._latest: tuple[Tensors, Tensor] | None = None  # a version, and its parameters' checksums

    def sum_parameters(self, weights: Tensors, layout: Layout) -> Tensor | None:
        """Return `sum_bits` of the parameters, computed once per version; None unless they start at whole words."""
        flat = weights[PARAMETERS]
        if self._parts is None or self._parts[0] is not flat:
            if any(piece.size * flat.element_size() % 8 for piece in layout.pieces[:-1]):
                return None
            parts = flat.split_with_sizes([piece.size for piece in layout.pieces])
            self._parts = flat, [view_words(part) for part in parts]
        sums = self._recall(weights)
        if sums is None:
            sums = sum_bits(self._parts[1])
            self._latest = weights, sums
        return sums

    def sum_weights(self, weights: Tensors, *, may_reuse: bool = False) -> Tensor:
        """Return a checksum of the parameters and buffers on their device, which a flipped bit changes.

        Args:
            may_reuse: Take the sums of `sum_parameters`, whose kernels must have run. On the CPU, the reuse goes the
                other way: the next `sum_parameters` takes these.
        Exact: The value does not depend on whether `sum_parameters` was called.
        """
        trained = self._recall(weights) if may_reuse else None
        if trained is None:
            trained = self._sum_afresh(weights)
        buffers = [tensor for name, tensor in weights.items() if name.startswith(BUFFER)]
        return sum_all_bits([trained, *buffers]).remainder(2**CHECKSUM_BITS - 1)

    def _sum_afresh(self, weights: Tensors) -> Tensor:
        flat = weights[PARAMETERS]
        parts = self._parts
        if parts is None or parts[0] is not flat or not flat.is_cpu:
            return sum_bits([flat])
        sums = sum_bits(parts[1])
        self._latest = weights, sums
        return sums

    def _recall(self, weights: Tensors) -> Tensor | None:
        latest = self._latest
        return latest[1] if latest is not None and latest[0] is weights else None
