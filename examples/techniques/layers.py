"""Techniques implemented in `Task.model`: structured layers, reparametrizations and dynamic architectures."""

from itertools import product

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.parametrize import register_parametrization

from examples.techniques.digits import Digits


class MonarchLinear(nn.Module):
    """An m² × m² matrix as two block-diagonal factors and a permutation, with 2m³ parameters."""

    def __init__(self, blocks: int) -> None:
        super().__init__()
        self.left, self.right = (nn.Parameter(torch.randn(blocks, blocks, blocks) / blocks**0.5) for _ in range(2))
        self.bias = nn.Parameter(torch.zeros(blocks**2))

    def forward(self, inputs):
        hidden = torch.einsum("kji,bki->bkj", self.right, inputs.unflatten(1, self.right.shape[:2]))
        return torch.einsum("jlk,bkj->blj", self.left, hidden).flatten(1) + self.bias


def project_to_monarch(weight: Tensor) -> dict[str, Tensor]:
    """Return the factors of the nearest Monarch matrix: the best rank-1 approximation of each slice."""
    blocks = round(len(weight) ** 0.5)
    u, s, vh = torch.linalg.svd(weight.reshape(4 * [blocks]).permute(1, 2, 0, 3))
    root = s[..., :1].sqrt()
    return {"left": (u[..., 0] * root).transpose(1, 2), "right": (vh[..., 0, :] * root).transpose(0, 1)}


class Monarch(Digits):
    """A Monarch hidden layer. With `start`, a dense `Digits` model is projected and then fine-tuned.

    Source: Monarch: Expressive Structured Matrices for Efficient and Accurate Training.
    """

    def model(self):
        return nn.Sequential(nn.Flatten(), MonarchLinear(8), nn.ReLU(), nn.Linear(64, 10))

    def start(self, model, given):
        if "1.weight" in given:
            given |= {f"1.{name}": factor for name, factor in project_to_monarch(given.pop("1.weight")).items()}
        return given


class TransposedBlock(nn.Module):
    """The residual block x + Wᵀ·f(W·x), with half the weights of x + W₂·f(W₁·x)."""

    def __init__(self, features: int, hidden: int) -> None:
        super().__init__()
        self.linear = nn.Linear(features, hidden)

    def forward(self, inputs):
        return inputs + functional.gelu(self.linear(inputs)) @ self.linear.weight


class RowAndColumnSpace(Digits):
    """Use each matrix twice, once transposed. The paper also does so in attention layers.

    Source: Do deep neural networks utilize the weight space efficiently?, arXiv:2401.16438.
    """

    def model(self, width: int = 64):
        return nn.Sequential(nn.Flatten(), TransposedBlock(64, width), TransposedBlock(64, width), nn.Linear(64, 10))


class Compander(nn.Module):
    """The weight a·arctan(v / b), which is bounded by a·π/2. Both a and b are learned."""

    def __init__(self, a: float, b: float) -> None:
        super().__init__()
        self.a, self.b = nn.Parameter(torch.tensor(a)), nn.Parameter(torch.tensor(b))

    def forward(self, raw):
        return self.a * torch.atan(raw / self.b)

    def right_inverse(self, weight):
        return self.b * torch.tan(weight / self.a)


class WeightCompander(Digits):
    """Bound every weight by a reparametrization. The choice of arctan was not checked against the paper's text.

    Source: Cakaj, Mehnert and Yang, Weight Compander, arXiv:2306.16993.
    """

    def model(self, width: int = 64, a: float = 0.8, b: float = 0.5):
        model = super().model(width)
        for layer in model[1::2]:
            register_parametrization(layer, "weight", Compander(a, b))
        return model


def spread_vectors(count: int, features: int, max_cosine: float) -> Tensor:
    """Return unit vectors [count, features] whose pairwise |cosine| is at most `max_cosine`, to within 0.001."""
    vectors = functional.normalize(torch.randn(count, features))
    for _ in range(10_000):
        cosines = (vectors @ vectors.T).fill_diagonal_(0)
        if cosines.abs().max() <= max_cosine + 0.001:
            return vectors
        vectors = functional.normalize(vectors - 0.01 * (cosines.sign() * (cosines.abs() > max_cosine)) @ vectors)
    raise ValueError(f"found no {count} vectors in {features} dimensions with max_cosine={max_cosine}; raise it")


class CosineHead(nn.Module):
    def __init__(self, vectors: Tensor, temperature: float) -> None:
        super().__init__()
        self.vectors, self.temperature = nn.Parameter(vectors, requires_grad=False), temperature

    def forward(self, features):
        return functional.normalize(features) @ self.vectors.T / self.temperature


class EquiangularBasis(Digits):
    """Classify by the angle to fixed, nearly equiangular vectors, so that there is no head to train or average.

    Source: Equiangular Basis Vectors.
    """

    def model(self, width: int = 64, features: int = 8, max_cosine: float = 0.25):
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)  # the same head for every seed, so that runs can be merged
            head = CosineHead(spread_vectors(10, features, max_cosine), temperature=0.07)
        return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, features), head)


def select_by_mass(activations: Tensor, mass: float) -> Tensor:
    """Mark the fewest filters [B, C] whose peak activations hold the fraction `mass` of the sum of all peaks."""
    peaks, order = activations.abs().amax(dim=(2, 3)).sort(descending=True)
    is_needed = peaks.cumsum(1) - peaks < mass * peaks.sum(1, keepdim=True)
    return torch.zeros_like(peaks).scatter(1, order, is_needed.to(peaks.dtype))


class GatedConvNet(nn.Module):
    def __init__(self, channels: int) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(1, channels, 3), nn.Conv2d(channels, channels, 3)
        self.gate, self.head = nn.Linear(channels, channels), nn.Linear(16 * channels, 10)
        nn.init.constant_(self.gate.bias, 0.25)  # start with every filter on

    def forward(self, images):
        return self.trace(images)[0]

    def trace(self, images):
        """Return the class scores, the second layer's mask logits and its unmasked activations."""
        hidden = self.first(images).relu()
        logits = self.gate(hidden.detach().amax(dim=(2, 3)).softmax(dim=1))
        activations = self.second(hidden).relu()
        return self.head((activations * (logits > 0)[..., None, None]).flatten(1)), logits, activations


class FireTogether(Digits):
    """Dynamic pruning: a gate predicts from one layer's output which filters of the next layer an input needs.

    This is the paper's decoupled training. Filters are masked, not skipped, so only `active_filters` shows the saving.

    Source: Elkerdawy et al., Fire Together Wire Together, arXiv:2110.08232.
    """

    mass = 0.7

    def model(self, channels: int = 16):
        return GatedConvNet(channels)

    def loss(self, model, batch):
        class_logits, logits, activations = model.trace(batch[0])
        gate_loss = functional.binary_cross_entropy_with_logits(logits, select_by_mass(activations.detach(), self.mass))
        return functional.cross_entropy(class_logits, batch[1]) + gate_loss

    def metrics(self, model, batch):
        active = model.trace(batch[0])[1] > 0
        return {**super().metrics(model, batch), "active_filters": active.float().mean().item()}


ACTIVATIONS = (torch.relu, torch.tanh, torch.sigmoid)
CHILDREN = tuple(product(range(len(ACTIVATIONS)), repeat=2))
"""The search space: one operation for each of two layers."""


class Supernet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.ModuleList(nn.Linear(size, width) for _ in ACTIVATIONS) for size in (64, width))
        self.head = nn.Linear(width, 10)

    def forward(self, inputs, child):
        for operations, choice in zip(self.layers, child, strict=True):
            inputs = ACTIVATIONS[choice](operations[choice](inputs))
        return self.head(inputs)


class GroupedSupernets(nn.ModuleList):
    def forward(self, images, index: int = 0):
        """Run one child architecture. Neighbors in `CHILDREN` are similar, and share a supernet."""
        return self[index * len(self) // len(CHILDREN)](images.flatten(1), CHILDREN[index])


class GroupSharing(Digits):
    """Single-path supernet training in which only the children of one group share weights.

    `groups: 1` is full sharing, and `groups: 9` trains each child alone. Compare two runs with `correlate_rankings`.

    Source: Zhang et al., Deeper Insights into Weight Sharing in Neural Architecture Search, arXiv:2001.01431.
    """

    def model(self, width: int = 32, groups: int = 3):
        return GroupedSupernets(Supernet(width) for _ in range(groups))

    def loss(self, model, batch):
        return functional.cross_entropy(model(batch[0], int(torch.randint(len(CHILDREN), ()))), batch[1])

    def metrics(self, model, batch):
        scores = [(model(batch[0], n).argmax(1) == batch[1]).float().mean().item() for n in range(len(CHILDREN))]
        return {"accuracy": sum(scores) / len(scores), **{f"child_{n}": score for n, score in enumerate(scores)}}


def correlate_rankings(shared, alone) -> float:
    """Return Kendall's tau between the children's accuracies in the final metrics of two `GroupSharing` runs."""
    from scipy.stats import kendalltau

    names = [f"validation_child_{index}" for index in range(len(CHILDREN))]
    return float(kendalltau([shared[name] for name in names], [alone[name] for name in names]).statistic)
