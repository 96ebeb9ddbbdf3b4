"""The codec interface: lossy encoding and decoding of the rows of a vector."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, ClassVar, TypeAlias

from msgspec import Struct

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors


Shapes: TypeAlias = tuple[tuple[int, ...], ...]
"""Shapes of the parameters that make up a flat vector, in order."""


class Codec(Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of codecs. A codec's options are its fields, annotated with `msgspec.Meta`.

    Attributes:
        row: Maximum number of elements encoded together; must be even. Rows are independent.
        delays: Most elements are withheld for many rounds and then sent as an accumulated sum. An optimizer with
            momentum would amplify that sum and overshoot.
        exact: A row minus its decoded value is exact in float32, so error feedback loses nothing to rounding.
    """

    row: ClassVar[int]
    delays: ClassVar[bool] = False
    exact: ClassVar[bool] = True

    def fitted(self, shapes: Callable[[], Shapes]) -> Codec:
        """Specialize the codec to a model's parameter shapes.

        Args:
            shapes: Returns the shapes. Most codecs do not need to call it.

        Returns:
            The codec to use for this model; by default `self`.
        """
        return self

    def encode(self, rows: Tensor) -> Mapping[str, Tensor]:
        """Encode rows. Must be deterministic and must not modify its input.

        Args:
            rows: Float32 [n, width].

        Returns:
            Named tensors [n, …], whose other dimensions depend only on the width.
        """
        raise NotImplementedError

    def decode(self, codes: Tensors, width: int) -> Tensor:
        """Decode rows. Must accept any values that have the shapes and dtypes of `encode`'s output.

        Args:
            codes: The output of `encode`.
            width: Number of elements per row.

        Returns:
            A new float32 tensor [n, width].
        """
        raise NotImplementedError
