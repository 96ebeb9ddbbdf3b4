"""A MobileNet-style search space: inverted residual blocks with a choice of kernel, expansion and activation."""

from typing import Any

from torch import Tensor, nn

from examples.fashion_mnist.task import FashionMnist

STAGES = ((16, 1), (24, 2), (24, 1), (40, 2), (40, 1))
"""Output channels and stride of each block."""

ACTIVATIONS = {"relu": nn.ReLU, "hardswish": nn.Hardswish}


class MobileNets(FashionMnist):
    def model(self, **blocks: Any) -> nn.Module:
        """Build the network. The arguments `block0` to `block4` are each a dict of `InvertedResidual` options."""
        layers: list[nn.Module] = [] if self._installed else [nn.Unflatten(2, (1, -1))]  # MNIST-1D as one-row images
        layers += [nn.Conv2d(1, 16, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(16), nn.ReLU()]
        inputs = 16
        for index, (outputs, stride) in enumerate(STAGES):
            layers.append(InvertedResidual(inputs, outputs, stride, **blocks.get(f"block{index}", {})))
            inputs = outputs
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 10))


class InvertedResidual(nn.Module):
    """MobileNetV2's block (Sandler et al. 2018). All variants use the same layer names, so they share weights."""

    def __init__(
        self, inputs: int, outputs: int, stride: int, kernel: int = 3, expansion: int = 3, activation: str = "relu"
    ) -> None:
        super().__init__()
        hidden, act = inputs * expansion, ACTIVATIONS[activation]
        self.has_shortcut = stride == 1 and inputs == outputs
        self.layers = nn.Sequential(
            *(nn.Conv2d(inputs, hidden, 1, bias=False), nn.BatchNorm2d(hidden), act()),
            nn.Conv2d(hidden, hidden, kernel, stride, kernel // 2, groups=hidden, bias=False),
            *(nn.BatchNorm2d(hidden), act()),
            *(nn.Conv2d(hidden, outputs, 1, bias=False), nn.BatchNorm2d(outputs)),
        )

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.layers(inputs)
        return inputs + outputs if self.has_shortcut else outputs
