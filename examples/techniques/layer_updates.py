"""Training algorithms that need both a special layer and `Task.after_step`."""

import torch
from torch import Tensor, nn
from torch.nn import functional

from examples.techniques.digits import Digits


class LowRankLinear(nn.Module):
    """The weight U·S·Vᵀ with orthonormal U and V. Shapes are fixed, so only the first `rank` columns count.

    Steps alternate: one trains K = U·S and L = V·Sᵀ, and the next trains S in bases that include K and L.
    """

    def __init__(self, inputs: int, outputs: int, max_rank: int) -> None:
        super().__init__()
        if 2 * max_rank > min(inputs, outputs):
            raise ValueError(f"max_rank={max_rank} must be at most half of {min(inputs, outputs)}")
        self.left, self.right = (nn.Parameter(torch.zeros(size, max_rank)) for size in (outputs, inputs))  # K, L
        self.core = nn.Parameter(torch.zeros(2 * max_rank, 2 * max_rank))  # S
        self.bias = nn.Parameter(torch.zeros(outputs))
        self.register_buffer("u", nn.init.orthogonal_(torch.empty(outputs, 2 * max_rank)))
        self.register_buffer("v", nn.init.orthogonal_(torch.empty(inputs, 2 * max_rank)))
        self.register_buffer("rank", torch.tensor(max_rank))
        self.register_buffer("is_augmented", torch.tensor(False))
        with torch.no_grad():
            self.core.copy_(torch.eye(2 * max_rank))
            self.truncate(0.0)

    def forward(self, inputs):
        rank = int(self.rank) * (2 if self.is_augmented else 1)
        u, v = self.u[:, :rank], self.v[:, :rank]
        if self.is_augmented:
            return inputs @ v @ self.core[:rank, :rank].T @ u.T + self.bias
        through_right = inputs @ (self.right - self.right.detach())[:, :rank] @ u.T  # zero, but gives L its gradient
        return inputs @ v @ self.left[:, :rank].T + through_right + self.bias

    def augment(self) -> None:
        """Extend the bases by the trained K and L, and express the old weight in the new bases."""
        rank, changes = int(self.rank), []
        for basis, trained in ((self.u, self.left), (self.v, self.right)):
            extended = torch.linalg.qr(torch.cat((trained[:, :rank], basis[:, :rank]), dim=1)).Q
            changes.append(extended.T @ basis[:, :rank])
            basis[:, : 2 * rank] = extended
        self.core[: 2 * rank, : 2 * rank] = changes[0] @ self.core[:rank, :rank] @ changes[1].T
        self.is_augmented.fill_(True)

    def truncate(self, tolerance: float) -> None:
        """Drop the smallest singular values, as long as their norm stays within `tolerance` times that of all."""
        size = 2 * int(self.rank)
        p, values, qh = torch.linalg.svd(self.core[:size, :size])
        tails = values.square().flip(0).cumsum(0).sqrt()
        rank = int((tails > tolerance * tails[-1]).sum().clamp(1, self.left.shape[1]))
        self.u[:, :size], self.v[:, :size] = self.u[:, :size] @ p, self.v[:, :size] @ qh.T
        self.core[:size, :size] = values.diag()
        self.left[:, :rank], self.right[:, :rank] = self.u[:, :rank] * values[:rank], self.v[:, :rank] * values[:rank]
        self.rank.fill_(rank)
        self.is_augmented.fill_(False)


class DynamicalLowRank(Digits):
    """Train a layer as low-rank factors whose rank adapts. Use SGD without momentum, since the bases rotate.

    The two halves of the paper's step are two steps here, so they see different batches.

    Source: Low-rank lottery tickets: finding efficient low-rank neural networks via matrix differential equations.
    """

    tolerance = 0.2

    def model(self, width: int = 64, max_rank: int = 24):
        return nn.Sequential(nn.Flatten(), LowRankLinear(64, width, max_rank), nn.ReLU(), nn.Linear(width, 10))

    def after_step(self, model, step):
        if model[1].is_augmented:
            model[1].truncate(self.tolerance)
        else:
            model[1].augment()
        return {"rank": model[1].rank}


def multiply_modes(core: Tensor, factors) -> Tensor:
    """Multiply each axis of a tensor by one matrix [new size, old size]."""
    for factor in factors:
        core = torch.tensordot(core, factor, dims=([0], [1]))
    return core


class TuckerLinear(nn.Module):
    """A weight [outputs, height, width] as a core times one orthonormal basis per axis.

    With the core unfolded along an axis as S·Qᵀ, the optimizer trains K = basis·S. It trains the core at the same time.
    """

    def __init__(self, shape: tuple[int, ...], ranks: tuple[int, ...]) -> None:
        super().__init__()
        if any(2 * rank > size for rank, size in zip(ranks, shape, strict=True)):
            raise ValueError(f"ranks={ranks} must be at most half of {shape}")
        self.core, self.bias = nn.Parameter(torch.randn(ranks) / 2), nn.Parameter(torch.zeros(shape[0]))
        self.axes = nn.ModuleList(nn.Module() for _ in shape)
        for axis, size, rank in zip(self.axes, shape, ranks, strict=True):
            axis.k = nn.Parameter(torch.empty(size, rank))
            axis.register_buffer("basis", nn.init.orthogonal_(torch.empty(size, rank)))
            axis.register_buffer("q", torch.empty(ranks))
        self.unfold()

    @torch.no_grad()
    def unfold(self) -> None:
        for index, axis in enumerate(self.axes):
            permuted = self.core.movedim(index, -1)
            q, s = torch.linalg.qr(permuted.flatten(0, -2))
            axis.q.copy_(q.reshape(permuted.shape).movedim(-1, index))
            axis.k.copy_(axis.basis @ s.T)

    def forward(self, images):
        weight = multiply_modes(self.core, [axis.basis for axis in self.axes])
        for active in self.axes:  # adds zero, but gives each K its gradient
            factors = [active.k - active.k.detach() if axis is active else axis.basis for axis in self.axes]
            weight = weight + multiply_modes(active.q, factors)
        return images.flatten(1) @ weight.flatten(1).T + self.bias

    def recompress(self) -> None:
        """Extend each basis by its trained K, assemble the larger core, and truncate it to the old ranks by SVDs."""
        ranks = self.core.shape
        added = [torch.linalg.qr(torch.cat((axis.basis, axis.k), 1)).Q[:, axis.k.shape[1] :] for axis in self.axes]
        old = [torch.eye(2 * rank, rank).to(self.core) for rank in ranks]
        core = multiply_modes(self.core, old)
        for index, (axis, new) in enumerate(zip(self.axes, added, strict=True)):
            block = functional.pad(new.T @ axis.k, (0, 0, ranks[index], 0))
            core += multiply_modes(axis.q, [*old[:index], block, *old[index + 1 :]])
        rotations = [torch.linalg.svd(core.movedim(n, 0).flatten(1)).U[:, :rank] for n, rank in enumerate(ranks)]
        for axis, new, rotation in zip(self.axes, added, rotations, strict=True):
            axis.basis.copy_(torch.cat((axis.basis, new), 1) @ rotation)
        self.core.copy_(multiply_modes(core, [rotation.T for rotation in rotations]))
        self.unfold()


class ParallelTucker(Digits):
    """Low-rank training in which one backward pass advances the core and all bases. Use SGD without momentum.

    This is the paper's integrator for Tucker tensors, at fixed ranks. It does not cover deeper trees.

    Source: Ceruti et al., A parallel Basis Update and Galerkin Integrator for Tree Tensor Networks, arXiv:2412.00858.
    """

    def model(self, width: int = 64, rank: int = 12):
        return nn.Sequential(TuckerLinear((width, 8, 8), (rank, 4, 4)), nn.ReLU(), nn.Linear(width, 10))

    def after_step(self, model, step):
        model[0].recompress()


class PreconditionedLinear(nn.Module):
    """A linear layer whose gradient G becomes C·Cᵀ·G·K·Kᵀ. The bias is the weight's last column."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(nn.Linear(inputs + 1, outputs).weight.detach())
        for side, size in (("input", inputs + 1), ("output", outputs)):
            self.register_buffer(f"{side}_factor", torch.eye(size))  # K, C
            self.register_buffer(f"{side}_moment", torch.eye(size))  # of the last batch; averaged across workers

    def forward(self, inputs):
        inputs, weight = functional.pad(inputs, (0, 1), value=1.0), self.weight.clone()
        outputs = inputs @ weight.T
        if self.training and weight.requires_grad:
            k, c = self.input_factor, self.output_factor
            self.input_moment.copy_((inputs.T @ inputs).detach() / len(inputs))
            outputs.register_hook(self.record_output_moment)
            weight.register_hook(lambda gradient: c @ (c.T @ gradient @ k) @ k.T)
        return outputs

    def record_output_moment(self, gradient: Tensor) -> None:
        self.output_moment.copy_(gradient.T @ gradient * len(gradient))  # the loss is a mean over the batch


class InverseFreeNaturalGradient(Digits):
    """KFAC-like steps without inverses: multiplications alone move the factors toward the inverse Fisher matrix.

    Use SGD, and no micro-batches, which would scale the output moments.

    Source: Simplifying Momentum-based Positive-definite Submanifold Optimization with Applications to Deep Learning.
    """

    factor_lr, factor_momentum, damping = 0.01, 0.5, 0.01

    def model(self, width: int = 64):
        return nn.Sequential(nn.Flatten(), PreconditionedLinear(64, width), nn.ReLU(), PreconditionedLinear(width, 10))

    def after_step(self, model, step):
        for index, layer in enumerate(model[1::2]):
            factors, moments = (layer.input_factor, layer.output_factor), (layer.input_moment, layer.output_moment)
            curvatures = [factor.T @ moment @ factor for factor, moment in zip(factors, moments, strict=True)]
            grams = [factor.T @ factor for factor in factors]
            for side, other in ((0, 1), (1, 0)):
                local = curvatures[other].trace() * curvatures[side] + self.damping * grams[other].trace() * grams[side]
                slope = (local / len(factors[other]) - torch.eye(len(local)).to(local)) / 2
                key = f"momentum.{index}.{side}"
                step.memory[key] = self.factor_momentum * step.memory.get(key, 0) + slope
                factors[side].sub_(self.factor_lr * factors[side] @ step.memory[key])  # a truncated exponential


class TiedStack(nn.Module):
    """Residual blocks, where block i uses the weights of block `ties[i]`."""

    def __init__(self, depth: int) -> None:
        super().__init__()
        self.blocks, self.head = nn.ModuleList(nn.Linear(64, 64) for _ in range(depth)), nn.Linear(64, 10)
        self.register_buffer("ties", torch.zeros(depth, dtype=torch.long))
        self.register_buffer("last_loss", torch.zeros(()))  # averaged across workers

    def forward(self, images):
        hidden = images.flatten(1)
        for owner in self.ties.tolist():
            hidden = hidden + self.blocks[owner](functional.layer_norm(hidden, (64,))).relu()
        return self.head(hidden)

    def retie(self, actions: list[int]) -> None:
        """Tie each block i to block `actions[i]` ≤ i. An untied block starts from the weights that it used."""
        for index, action in enumerate(actions):
            if action == index:
                self.blocks[index].load_state_dict(self.blocks[int(self.ties[index])].state_dict())
            self.ties[index] = index if action == index else self.ties[action]


class DynamicLayerTying(Digits):
    """Every few steps, Q-learning chooses for each layer whether it trains alone or shares an earlier layer's weights.

    Tied blocks get no gradient, but still use memory. The Q-learning settings were not checked against the paper.

    Source: Dynamic Layer Tying for Parameter-Efficient Transformers.
    """

    every, discount, controller_lr = 15, 0.99, 0.001

    def model(self, depth: int = 6):
        return TiedStack(depth)

    def loss(self, model, batch):
        loss = functional.cross_entropy(model(batch[0]), batch[1])
        if model.training:
            model.last_loss.copy_(loss.detach())
        return loss

    def after_step(self, model, step):
        if step.number % self.every:
            return None
        memory, depth, state = step.memory, len(model.ties), model.ties.clone()
        shapes = {"hidden": (128, depth + 1), "output": (depth**2, 128)}
        network = [
            memory.get(name, 0.05 * torch.randn(shape).to(model.last_loss)).clone().requires_grad_()
            for name, shape in shapes.items()
        ]

        def compute_values(ties):
            """Return the value of tying block i to block j, [i, j]. An action's value is the sum over the blocks."""
            values = network[1] @ (network[0] @ functional.pad(ties / depth, (0, 1), value=1.0)).relu()
            return values.view(depth, depth) + torch.full((depth, depth), -torch.inf).triu(1).to(values)

        if "actions" in memory:
            target = -model.last_loss.exp() + self.discount * compute_values(state).amax(dim=1).sum()
            with torch.enable_grad():
                value = compute_values(memory["state"]).gather(1, memory["actions"][:, None]).sum()
                gradients = torch.autograd.grad(functional.huber_loss(value, target), network)
            network = [w - self.controller_lr * gradient for w, gradient in zip(network, gradients, strict=True)]
        actions = compute_values(state).argmax(dim=1)
        if torch.rand(()) < max(0.95 ** (step.number // self.every), 0.1):
            actions = (torch.rand(depth) * torch.arange(1, depth + 1)).to(actions)
        model.retie(actions.tolist())
        memory.update(hidden=network[0].detach(), output=network[1].detach(), state=state, actions=actions)
        return {"independent_layers": len(model.ties.unique())}
