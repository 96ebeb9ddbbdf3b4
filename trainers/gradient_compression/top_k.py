"""Top-k sparsification."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import TYPE_CHECKING, Annotated, ClassVar

from msgspec import Meta

from ripieno.trainers.gradient_compression.codec_interface import Codec

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors


class TopK(Codec, frozen=True):
    """Top-k sparsification: only the largest elements and their indices.

    In each block of 4,096 elements, those with the largest |x| are sent unchanged, at six bytes each. Error feedback
    accumulates the others until they are among the largest.

    Source: Lin et al. 2018, arXiv:1712.01887, without its corrections; Stich et al. 2018, arXiv:1809.07599.
    """

    row: ClassVar[int] = 4096
    delays: ClassVar[bool] = True

    fraction: Annotated[
        float,
        Meta(gt=0, le=1, description="fraction of the update's elements to send; the largest in magnitude are chosen"),
    ] = 0.01

    def encode(self, rows: Tensor) -> Mapping[str, Tensor]:
        import torch

        indices = rows.abs().topk(ceil(self.fraction * rows.shape[1]), dim=1, sorted=False).indices
        return {"values": rows.gather(1, indices), "places": indices.to(torch.int16)}

    def decode(self, codes: Tensors, width: int) -> Tensor:
        indices = codes["places"].long().remainder_(width)  # keeps untrusted indices within the row
        return codes["values"].new_zeros(len(indices), width).scatter_(1, indices, codes["values"])
