"""Techniques that act after each optimizer step, through `Task.after_step` or the spec keys `sparse` and `watch`."""

import math

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from examples.techniques.digits import Digits, load_digits
from ripieno import Split, Task


def select_top(scores, count, dim=None):
    """Return a mask of the `count` largest scores, overall or along a dimension."""
    if dim is None:
        return select_top(scores.flatten(), count, 0).view_as(scores)
    return scores.argsort(dim=dim, descending=True, stable=True).argsort(dim=dim) < count


class MomentumInterpolation(Digits):
    """A slow copy follows the fine-tuned weights and becomes the final model. Fine-tune with `train.start`.

    Source: Stojanovski et al. 2022, arXiv:2211.03186.
    """

    momentum = 0.95

    def model(self):
        model = super().model()
        model.register_buffer("slow", parameters_to_vector(model.parameters()).detach())
        return model

    def start(self, model, given):
        return given  # with `start` overridden, the checkpoint may lack `slow`

    def initialise(self, model, batches):
        model.slow.copy_(parameters_to_vector(model.parameters()))

    def after_step(self, model, step):
        if not step.local:
            model.slow.lerp_(parameters_to_vector(model.parameters()), 1 - self.momentum)
            if step.progress == 1:
                vector_to_parameters(model.slow.clone(), model.parameters())


class ConstantFanIn(Digits):
    """SRigL: RigL with the same number of inputs for every neuron. Neurons with few salient weights are removed.

    Source: Lasby et al. 2023, arXiv:2305.02299.
    """

    budget, salient, every = 64 * 6, 0.3, 10

    def model(self):
        model = super().model()
        model[1].register_buffer("mask", select_top(torch.rand(64, 64), self.budget // 64, dim=1))
        model[1].weight.data *= model[1].mask
        return model

    def after_step(self, model, step):
        weight, mask = model[1].weight, model[1].mask
        weight *= mask
        if step.local or step.number % self.every or step.progress >= 0.75:
            return
        dropped = int(0.15 * (1 + math.cos(math.pi * step.progress / 0.75)) * self.budget)
        kept = mask & select_top(weight.abs(), int(mask.sum()) - dropped)
        salient = kept | select_top(weight.grad.abs(), dropped)
        alive = mask.any(1) & (salient.sum(1) >= self.salient * mask.sum(1).max())
        scores = torch.where(kept, 1 + weight.grad.abs().max() + weight.abs(), weight.grad.abs())
        mask.copy_(select_top(scores, self.budget // int(alive.sum()), dim=1) & alive[:, None])
        weight *= mask


class SparseSubnetworks(Task):
    """Continual learning: each task trains its own sparse subnetwork, and may read but not change earlier ones.

    Run a stage per task, each with a subclass that sets the next `number`. Here a task is a pair of digits.

    Source: Yildirim et al. 2023, arXiv:2308.14831, with gradient growth.
    """

    number, density, erk, every = 0, 0.2, True, 5

    def model(self):
        model = nn.ModuleList([nn.Linear(64, 96, bias=False), nn.Linear(96, 32, bias=False)])
        for layer in model:
            layer.register_buffer("masks", torch.zeros(5, *layer.weight.shape, dtype=torch.bool))
            layer.register_buffer("before", torch.zeros_like(layer.weight))
        model.register_buffer("heads", torch.randn(5, 32, 2))
        return model

    def data(self, split: Split):
        images, labels = load_digits(split)
        mask = labels // 2 == self.number
        return TensorDataset(images[mask].flatten(1), labels[mask] % 2)

    def initialise(self, model, batches):
        shares = [sum(layer.weight.shape) if self.erk else layer.weight.numel() for layer in model]
        budget = self.density * sum(layer.weight.numel() for layer in model)
        for layer, share in zip(model, shares, strict=True):
            scores = torch.rand_like(layer.masks, dtype=torch.float32)[self.number]  # each stage has the same seed
            layer.masks[self.number] = select_top(scores, round(budget * share / sum(shares)))
            layer.before.copy_(layer.weight)

    def loss(self, model, batch):
        features, targets = batch
        for layer in model:  # inactive weights get gradients too, for regrowth
            weight = layer.weight * layer.masks[self.number]
            features = functional.linear(features, weight.detach() + (layer.weight - layer.weight.detach())).relu()
        return functional.cross_entropy(features @ model.heads[self.number], targets)

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch).item()}

    def after_step(self, model, step):
        for layer in model:
            weight, mask = layer.weight, layer.masks[self.number]
            weight.copy_(torch.where(mask & ~layer.masks[: self.number].any(0), weight, layer.before))
            if not step.local and step.number % self.every == 0 and step.progress < 0.75:
                dropped = int(0.15 * (1 + math.cos(math.pi * step.progress / 0.75)) * mask.sum())
                kept = select_top(weight.abs().masked_fill(~mask, -1), int(mask.sum()) - dropped)
                mask.copy_(kept | select_top(weight.grad.abs().masked_fill(kept, -1), dropped))


class SparseEmbeddings(Task):
    """Dynamic sparse learning of a recommender. Use `sparse: {density: 0.5, distribution: uniform}`.

    Source: Wang et al. 2024, arXiv:2402.02855: prune by magnitude, regrow by gradient, with a cosine decay.
    """

    def model(self):
        tables = nn.ModuleDict({"users": nn.Embedding(60, 16), "products": nn.Embedding(40, 16)})
        for table in tables.values():
            nn.init.normal_(table.weight, std=0.1)
        return tables

    def data(self, split: Split):
        generator = torch.Generator().manual_seed(0)
        ratings = torch.randn(60, 2, generator=generator) @ torch.randn(2, 40, generator=generator)
        cells = torch.randperm(2400, generator=generator).split([2000, 200, 200])[list(Split).index(split)]
        return TensorDataset(cells // 40, cells % 40, ratings.flatten()[cells])

    def loss(self, model, batch):
        users, products, ratings = batch
        return functional.mse_loss((model.users(users) * model.products(products)).sum(1), ratings)


class FeasibleLearning(Digits):
    """Bound every sample's loss by ε instead of minimizing the mean, by dual ascent on one multiplier per sample.

    Source: Ramirez et al. 2025, arXiv:2501.14912. A finite `alpha` gives the resilient form.
    """

    epsilon, rate, alpha = 0.3, 0.3, 10.0

    def model(self):
        model = super().model()
        for name in ("multipliers", "violations", "seen"):
            model.register_buffer(name, torch.zeros(len(self.data(Split.TRAIN))))
        return model

    def data(self, split: Split):
        images, labels = load_digits(split)
        return TensorDataset(images, labels, torch.arange(len(labels)))

    def _ascend(self, multipliers, violations):
        return (multipliers + self.rate * (violations - multipliers / self.alpha)).clamp(min=0)

    def loss(self, model, batch):
        images, labels, ids = batch
        losses = functional.cross_entropy(model(images), labels, reduction="none")
        model.violations[ids], model.seen[ids] = losses.detach() - self.epsilon, 1.0
        return (self._ascend(model.multipliers[ids], model.violations[ids]) * losses).mean()

    def metrics(self, model, batch):
        return Digits().metrics(model, batch[:2])

    def after_step(self, model, step):
        violations = model.violations / model.seen  # both are averaged over the workers, so the ratio is the sample's
        model.multipliers.copy_(
            torch.where(model.seen > 0, self._ascend(model.multipliers, violations), model.multipliers)
        )
        model.violations.zero_()
        model.seen.zero_()
        return {"active": (model.multipliers > 0).float().mean()}


class Experts(nn.Module):
    """A mixture of experts whose bias affects which experts are chosen, but not their gates."""

    def __init__(self, count: int = 8, chosen: int = 2) -> None:
        super().__init__()
        self.chosen, self.router, self.experts = chosen, nn.Linear(64, count), nn.Linear(64, count * 10)
        self.register_buffer("bias", torch.zeros(count))
        self.register_buffer("load", torch.zeros(count))

    def forward(self, images):
        inputs = images.flatten(1)
        scores = self.router(inputs).sigmoid()
        routed = select_top(scores + self.bias, self.chosen, dim=1)
        if self.training:
            self.load.copy_(routed.float().mean(0))
        return ((scores * routed)[:, :, None] * self.experts(inputs).unflatten(1, (-1, 10))).sum(1)


class LossFreeBalancing(Digits):
    """Balance experts without an auxiliary loss. The workers' loads are averaged before the hook sees them.

    Source: Wang et al. 2024, arXiv:2408.15664.
    """

    rate = 0.01

    def model(self):
        return Experts()

    def after_step(self, model, step):
        model.bias += self.rate * (model.load.mean() - model.load).sign()
        return {"max_violation": model.load.max() / model.load.mean() - 1}


class EffectiveLearningRate(Digits):
    """Weight decay on scale-invariant weights acts through the effective learning rate, η/‖w‖² for SGD.

    Source: D'Angelo et al. 2023, arXiv:2310.04415. `watch` logs the norms of all layers.
    """

    def model(self):
        hidden = (nn.Linear(64, 64, bias=False), nn.BatchNorm1d(64, affine=False), nn.ReLU())
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))

    def after_step(self, model, step):
        return {"effective_learning_rate": step.learning_rate / model[1].weight.square().sum()}


class VectorLora(nn.Module):
    """A frozen layer plus Λ_b·B·Λ_d·A, with the projections A and B and the vectors b and d."""

    def __init__(self, base: nn.Linear, rank: int = 4) -> None:
        super().__init__()
        self.base = base.requires_grad_(False)
        self.down, self.up = nn.Linear(base.in_features, rank, False), nn.Linear(rank, base.out_features, False)
        self.d, self.b = nn.Parameter(torch.full((rank,), 0.1)), nn.Parameter(torch.zeros(base.out_features))

    def forward(self, inputs):
        return self.base(inputs) + self.b * self.up(self.d * self.down(inputs))


class Aflora(Digits):
    """Freeze the projections with the lowest sensitivity on a cubic schedule, until only the vectors train.

    Their gradients are still computed and sent. Source: Liu et al. 2024, arXiv:2403.13269.
    """

    begin, end = 0.2, 0.7

    def model(self):
        model = super().model()
        model[1], model[3] = VectorLora(model[1]), VectorLora(model[3])
        return model

    def after_step(self, model, step):
        matrices = {
            name: matrix for name, matrix in model.named_parameters() if matrix.requires_grad and matrix.dim() > 1
        }
        scores = {}
        for name, matrix in matrices.items():
            if f"frozen.{name}" in step.memory:
                matrix.copy_(step.memory[f"frozen.{name}"])
                continue
            mean, uncertainty = step.memory.setdefault(name, matrix.new_zeros(2, *matrix.shape))
            mean.lerp_(matrix.grad.abs(), 1 - 0.85)
            uncertainty.lerp_((matrix.grad.abs() - mean).abs(), 1 - 0.95)
            scores[name] = (mean * uncertainty).mean()
        remaining = min(1, max(0, (self.end - step.progress) / (self.end - self.begin)))
        trainable = math.ceil(len(matrices) * remaining**3)
        for name in sorted(scores, key=scores.get, reverse=True)[trainable:]:
            step.memory[f"frozen.{name}"] = matrices[name].clone()
        return {"trainable_projections": trainable}


class StatisticalQuantizer(nn.Module):
    """2-bit weights whose scale is a statistic of each row, not a learned parameter."""

    @staticmethod
    def locate(weight):
        """Return the weights in units of one quantization step, with thresholds at -1, 0 and 1, and that step."""
        size = weight.detach().abs().mean(1, keepdim=True)
        return weight / size, size

    def forward(self, weight):
        position, size = self.locate(weight)
        levels = position.detach().floor().clamp(-2, 1) + 0.5
        return levels * size + (weight - weight.detach())  # clipped weights get their gradient too


class OscillationFree(Digits):
    """Quantization-aware training that ends by updating only the weights near a threshold, until they leave it.

    Source: Liu et al. 2023, arXiv:2302.02210: StatsQ and confidence-guided annealing. Its query-key
        reparameterization is omitted, because this model has no attention layers.
    """

    annealing, boundary = 0.7, 0.005

    def model(self):
        model = super().model()
        nn.utils.parametrize.register_parametrization(model[1], "weight", StatisticalQuantizer())
        return model

    def after_step(self, model, step):
        weight = model[1].parametrizations.weight.original
        before = step.memory.get("before", weight)
        old = StatisticalQuantizer.locate(before)[0]
        if step.progress > self.annealing:
            weight.copy_(torch.where((old - old.round().clamp(-1, 1)).abs() <= self.boundary, weight, before))
        step.memory["before"] = weight.clone()
        new = StatisticalQuantizer.locate(weight)[0]
        return {"flips": (new.floor().clamp(-2, 1) != old.floor().clamp(-2, 1)).sum()}


class BlockLowRank(nn.Module):
    """A sum of rank-1 blocks whose widths and locations are learned, as fractions of the `size` rows and columns."""

    def __init__(self, size: int = 64, blocks: int = 16) -> None:
        super().__init__()
        self.vectors = nn.Parameter(torch.randn(2, blocks, size) / size**0.25 / 2)
        self.widths, self.locations = (
            nn.Parameter(torch.full((2, blocks, 1), 0.75)),
            nn.Parameter(torch.rand(2, blocks, 1)),
        )
        self.register_buffer("sigma", torch.tensor(1.0))

    def compute_masks(self):
        """Return boxcars that are smoothed by a Gaussian. Their spectra are differentiable in width and location."""
        size = self.vectors.shape[-1]
        k, widths = torch.arange(size // 2 + 1, device=self.sigma.device), self.widths * size
        dirichlet = widths * torch.sinc(widths * k / size) / torch.sinc(k / size)
        phase = math.pi * k * ((1 - widths) / size - 2 * self.locations)
        return torch.fft.irfft(dirichlet * torch.exp(1j * phase - k**2 / (2 * self.sigma**2)), size)

    def forward(self, inputs):
        rows, columns = self.vectors * self.compute_masks()
        return inputs @ columns.T @ rows


class LearnedStructure(Digits):
    """Gaudi-GBLR: a proximal step shrinks the blocks' widths, whose sum is the layer's cost in multiplications.

    Source: Lee, Kim 2023, arXiv:2310.18882.
    """

    shrinkage = 0.5

    def model(self):
        return nn.Sequential(nn.Flatten(), BlockLowRank(), nn.ReLU(), nn.Linear(64, 10))

    def after_step(self, model, step):
        model[1].widths.sub_(step.learning_rate * self.shrinkage).clamp_(0, 1)
        model[1].sigma.fill_(1 + 99 * step.progress)
        return {"multiplications": model[1].widths.sum() * 64}


class SphereLinear(nn.Linear):
    """Rows of norm 1, and a learned gain per output."""

    def __init__(self, inputs: int, outputs: int, gain: float | None = None) -> None:
        super().__init__(inputs, outputs, bias=False)
        self.gain = 1.0 if gain is None else nn.Parameter(torch.full((outputs,), gain))

    def forward(self, inputs):
        return super().forward(inputs) * self.gain


class SphereNet(nn.Module):
    """An embedding onto the unit sphere, one residual block that stays on it, and a head."""

    def __init__(self, width: int, shift: float = 3.0) -> None:
        super().__init__()
        self.shift, gain = shift, (2 / width) ** 0.5
        self.embedding = SphereLinear(64 + 1, width, gain)
        self.block = nn.Sequential(SphereLinear(width, 4 * width, gain / 2), nn.ReLU(), SphereLinear(4 * width, width))
        self.mixing = nn.Parameter(torch.full((width,), width**-0.5))  # times √width / 2, so it starts at a half
        self.head = nn.Sequential(SphereLinear(width, width, 1.0), SphereLinear(width, 10))
        self.bias = nn.Parameter(torch.zeros(10))

    def encode(self, images):
        inputs = functional.pad(images.flatten(1), (0, 1), value=self.shift)  # the constant preserves the magnitude
        hidden = functional.normalize(self.embedding(functional.normalize(inputs)))
        share = self.mixing * len(self.mixing) ** 0.5 / 2
        return functional.normalize(hidden + share * (functional.normalize(self.block(hidden)) - hidden))

    def forward(self, images):
        return self.head(self.encode(images)) + self.bias


class Hyperspherical(Digits):
    """Features and weight rows stay on the unit sphere. Interpolation replaces the residual sum.

    Source: Lee et al. 2025, SimbaV2, arXiv:2502.15280, without its parts for reinforcement learning.
    """

    def model(self, width: int = 32):
        return SphereNet(width)

    def initialise(self, model, batches):
        self.after_step(model, None)

    def after_step(self, model, step):
        for layer in model.modules():
            if isinstance(layer, SphereLinear):
                layer.weight /= layer.weight.norm(dim=1, keepdim=True)


class RowAttention(nn.Module):
    """One attention head over the rows of an image."""

    def __init__(self, width: int = 16) -> None:
        super().__init__()
        self.embedding, self.head = nn.Linear(8, width), nn.Linear(8 * width, 10)
        self.query, self.key, self.value, self.output = (nn.Parameter(0.1 * torch.randn(width, width)) for _ in "qkvo")
        self.register_buffer("initial", self.compute_products().detach())

    def compute_products(self):
        return torch.stack((self.key @ self.query.T, self.value @ self.output.T))

    def forward(self, images):
        rows = self.embedding(images[:, 0])
        attention = ((rows @ self.query) @ (rows @ self.key).mT / len(self.key) ** 0.5).softmax(dim=2)
        return self.head((rows + attention @ rows @ self.value @ self.output.T).flatten(1))


class GradualRank(Digits):
    """Log the stable rank ‖Δ‖²_F / ‖Δ‖²₂ of the change Δ of an attention head's W_K·W_Qᵀ and W_V·W_Oᵀ.

    Source: Boix-Adserà et al. 2023, arXiv:2306.07042. `watch` logs another measure of rank, for single matrices.
    """

    def model(self):
        return RowAttention()

    def after_step(self, model, step):
        energies = torch.linalg.svdvals(model.compute_products() - model.initial).square()
        ranks = energies.sum(1) / energies[:, 0].clamp(min=1e-30)
        return {"key_query_rank": ranks[0], "value_output_rank": ranks[1]}
