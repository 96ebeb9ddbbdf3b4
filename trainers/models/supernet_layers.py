"""Layers for a supernet, one module whose width, depth and blocks are selected on each call.

A task that builds a new model for each architecture does not need them.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor, nn
from torch.nn.functional import conv2d, linear


class SlicedLinear(nn.Linear):
    """A linear layer that can use only its leading inputs and outputs: y = W[:o, :i]·x + b[:o]."""

    def forward(self, x: Tensor, outputs: int | None = None) -> Tensor:
        """Apply a slice of the layer. Unused weights get a zero gradient.

        Args:
            x: Input [..., i], with 1 <= i <= in_features.
            outputs: Number of output features o. None uses all.

        Returns:
            Output [..., o]. At full size it equals that of `nn.Linear` exactly.
        """
        bias = None if self.bias is None else self.bias[:outputs]
        return linear(x, self.weight[:outputs, : x.shape[-1]], bias)


class SlicedConv2d(nn.Conv2d):
    """A convolution that can use only its leading channels and the center of its kernel.

    Requires groups=1 and numeric zero padding. The padding is that of the full kernel and shrinks with the kernel.
    """

    def forward(self, x: Tensor, channels: int | None = None, kernel: int | None = None) -> Tensor:
        """Apply a slice of the convolution. Unused weights get a zero gradient.

        Args:
            x: Input [B, i, height, width].
            channels: Number of output channels. None uses all.
            kernel: Kernel size, with the same parity as the full kernel. None uses the full kernel.

        Returns:
            The output. At full size it equals that of `nn.Conv2d` exactly.
        """
        side = self.kernel_size[0]
        cropped = 0 if kernel is None else (side - kernel) // 2
        middle = slice(cropped, side - cropped)
        weight = self.weight[:channels, : x.shape[1], middle, middle]
        bias = None if self.bias is None else self.bias[:channels]
        assert not isinstance(self.padding, str), "SlicedConv2d needs numeric padding"
        padding = [size - cropped for size in self.padding]
        return conv2d(x, weight, bias, self.stride, padding, self.dilation)


class Skippable(nn.Module):
    """A residual block x + f(x) that can be skipped.

    Args:
        block: The shape-preserving function f. If its last normalization has gain 0, the block starts as the identity.
    """

    def __init__(self, block: nn.Module) -> None:
        super().__init__()
        self.block = block

    def forward(self, x: Tensor, on: bool = True) -> Tensor:
        """Apply or skip the block.

        Args:
            x: The input.
            on: If false, the block's parameters are not used.

        Returns:
            x + f(x), or x itself.
        """
        if not on:
            return x
        added: Tensor = self.block(x)
        return x + added


class Choice(nn.Module):
    """A selection of one of several blocks.

    Args:
        blocks: The alternatives.
    """

    def __init__(self, blocks: Iterable[nn.Module]) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(blocks)

    def forward(self, x: Tensor, chosen: int) -> Tensor:
        """Run only the chosen block.

        Args:
            x: The input.
            chosen: Index of the block.

        Returns:
            The block's output.
        """
        result: Tensor = self.blocks[chosen](x)
        return result
