"""A tensor in compressed form: a product of factors, each of which may be quantized, plus a sparse residual."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor


@dataclass(frozen=True, slots=True)
class Factor:
    """One array of a compressed tensor, on the CPU. Set elements to zero to prune them; the file then shrinks.

    Attributes:
        values: The elements before quantization.
        codes: If quantized, the integers that are stored instead, int32 in the shape of `values`.
        scale: The step between two codes, float32 [groups, 1]. A group is a run of consecutive elements.
        limits: The lowest and highest code allowed, if the quantizer has any.
    """

    values: Tensor
    codes: Tensor | None = None
    scale: Tensor | None = None
    limits: tuple[int, int] | None = None

    def dequantize(self) -> Tensor:
        """Compute the elements that loading the file will give.

        Returns:
            `codes` times `scale`, or `values` if the factor is not quantized.
        """
        if self.codes is None or self.scale is None:
            return self.values
        return (self.codes.reshape(len(self.scale), -1) * self.scale).reshape(self.codes.shape)


@dataclass(frozen=True, slots=True)
class FactoredTensor:
    """A tensor as `einsum(equation, *factors).reshape(shape) + residual`.

    Attributes:
        shape: The shape in the model.
        dtype: The dtype in the model.
        factors: The stored arrays.
        equation: Their product, for `torch.einsum`; "" if the only factor is the tensor itself.
        residual: A mostly zero correction in the tensor's shape, which is neither pruned nor quantized.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    factors: tuple[Factor, ...]
    equation: str = ""
    residual: Tensor | None = None

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> FactoredTensor:
        """Wrap an uncompressed tensor.

        Args:
            tensor: A CPU tensor.

        Returns:
            A tensor with this one as its only factor.
        """
        return cls(tuple(tensor.shape), tensor.dtype, (Factor(tensor),))

    def factorize(self, equation: str, *factors: Tensor) -> FactoredTensor:
        """Replace the factors, for example with a low-rank approximation.

        Args:
            equation: Their product, for `torch.einsum`, such as "ir,ro->io".
            *factors: The new factors, on the CPU.

        Returns:
            A copy with these factors.
        """
        stored = torch.float32 if self.dtype == torch.float64 else self.dtype
        return replace(self, factors=tuple(Factor(f.to(stored).contiguous()) for f in factors), equation=equation)

    def map(self, change: Callable[[Factor], Factor]) -> FactoredTensor:
        """Apply a function to every factor.

        Args:
            change: Takes a factor and returns its replacement.

        Returns:
            A copy with the new factors.
        """
        return replace(self, factors=tuple(map(change, self.factors)))

    def compose(self, factors: Sequence[Tensor]) -> Tensor:
        """Compute the full tensor from given values of the factors. Gradients flow to them.

        Args:
            factors: One tensor in place of each of `self.factors`.

        Returns:
            Their product plus `residual`, in the factors' dtype.
        """
        product = (torch.einsum(self.equation, *factors) if self.equation else factors[0]).reshape(self.shape)
        return product if self.residual is None else product + self.residual.to(product)

    def to_dense(self) -> Tensor:
        """Compute the tensor that loading the file will give.

        Products use float64, so that the summation order hardly matters.

        Returns:
            A tensor of this `shape` and `dtype`.
        """
        factors = [factor.dequantize() for factor in self.factors]
        return self.compose([f.double() for f in factors] if self.equation else factors).to(self.dtype).contiguous()
