"""Model compression techniques as methods of the `compress` stage.

A spec names one by its import path, and may combine it with the built-in methods:

    compress:
      method: {"examples.techniques.compression:lossy_lossless": {ratio: [10, 20]}}
"""

from dataclasses import replace
from itertools import cycle, islice
from math import gcd, prod
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor

from ripieno.extending import CompressibleModel, Factor, FactoredTensor, compression_method

Count = Annotated[int, Meta(ge=1)]
Fraction = Annotated[float, Meta(ge=0, le=1)]


@compression_method("lossy_lossless", source="Shi et al., ICCV 2023", phase="quantize")
def lossy_lossless(
    model: CompressibleModel, *, ratio: Annotated[float, Meta(ge=3, le=100)] = 10.0, steps: Count = 200
) -> None:
    """L² (Shi et al. 2023): tune weights, pruning thresholds and quantization steps together, without labels.

    The loss is the change of the model's outputs, plus a penalty while the entropy of the codes is above 32 / `ratio`
    bits per weight. The layers share that budget, so each finds its own ratio. Weights within the threshold become 0,
    and the steps begin at the threshold. The file holds multiples of one scale, so thresholds are quarters of a step.
    """
    dense = {name: model.tensors[name].to_dense().float().to(model.device) for name in model.matrices}
    units = {name: weight.square().mean().sqrt() + 1e-12 for name, weight in dense.items()}
    learned = {  # per layer: weights / their RMS, log(step size), and log(threshold in half steps)
        name: [p.requires_grad_() for p in (weight / units[name], weight.new_zeros(()), weight.new_zeros(()))]
        for name, weight in dense.items()
    }
    budget = 32 / ratio * sum(weight.numel() for weight in dense.values())

    def get_cutoff(name: str) -> Tensor:
        return round_ste(2 * learned[name][2].exp()).clamp(min=1) / 4

    def transform(name: str) -> Tensor:
        """Return the codes before rounding. The threshold maps to ½."""
        position, cutoff = learned[name][0] / learned[name][1].exp(), get_cutoff(name)
        return torch.where(position.abs() > cutoff, position - position.sign() * (cutoff - 0.5), position / cutoff / 2)

    def restore(name: str) -> Tensor:
        """Return the quantized weights, in steps."""
        codes, cutoff = round_ste(transform(name)), get_cutoff(name)
        return torch.where(codes.abs() > 0.5, codes + codes.sign() * (cutoff - 0.5), 2 * cutoff * codes)

    def count_bits() -> Tensor:
        return torch.stack([count_entropy_bits(transform(name)) for name in learned]).sum()

    def meet_budget() -> None:
        """Scale all step sizes by one factor, found by bisection, so that the entropy meets the budget."""
        for power in range(-1, 11):
            too_large = power == 10 or bool(count_bits() > budget)  # the last pass ends below the budget
            for _, log_step, _ in learned.values():
                log_step.add_(2.0 ** -min(power, 9) * (1 if too_large else -1))

    meet_budget()
    examples = [(batch, model.compute_outputs(batch)) for batch in model.iter_batches()]
    optimizer = torch.optim.Adam([p for params in learned.values() for p in params], lr=0.01)
    for step, (batch, expected) in enumerate(islice(cycle(examples), steps)):
        optimizer.param_groups[0]["lr"] = 0.01 * (1 - step / steps)
        with torch.enable_grad():
            weights = {name: restore(name) * learned[name][1].exp() * units[name] for name in learned}
            error = (model.compute_outputs(batch, weights) - expected).square().mean() / expected.square().mean()
            optimizer.zero_grad()
            (error + (count_bits() / budget - 1).relu()).backward()
        optimizer.step()
    meet_budget()
    for name, (weight, log_step, _) in learned.items():
        quarters = (4 * restore(name)).round().int().cpu()
        common = gcd(4, *quarters.unique().tolist())  # unused codes would enlarge the coder's table
        scale = (log_step.exp() * units[name] * common / 4).reshape(1, 1).cpu()
        factor = Factor((weight * units[name]).cpu(), quarters // common, scale)
        model.tensors[name] = replace(model.tensors[name], factors=(factor,), equation="", residual=None)
    model.entropy_coded = True


def round_ste(values: Tensor) -> Tensor:
    """Round with a straight-through gradient."""
    return values.detach().round() + (values - values.detach())


def count_entropy_bits(values: Tensor) -> Tensor:
    """Return the entropy of the rounded values, with the gradient of a histogram that has a linear kernel."""
    values = values.flatten() - values.detach().min().floor()
    lower, nearest = values.detach().floor().long(), values.detach().round().long()
    zeros = values.new_zeros(int(lower.max()) + 2)
    soft = zeros.index_add(0, lower, lower + 1 - values).index_add(0, lower + 1, values - lower)
    counts = zeros.index_add(0, nearest, torch.ones_like(values)) + (soft - soft.detach())
    return -(counts * (counts.detach().clamp(min=0.5) / len(values)).log2()).sum()


@compression_method("detach_outliers", source="arXiv:2503.01901", phase="edit")
def detach_outliers(model: CompressibleModel, *, fraction: Fraction = 0.005) -> None:
    """ReQuant, before quantization: store each matrix's largest weights separately, to narrow the others' range."""
    for name in model.matrices:
        weight = model.tensors[name].to_dense()
        outliers = weight.where(mark_largest(weight.abs(), fraction), 0)
        model.tensors[name] = replace(FactoredTensor.from_tensor(weight - outliers), residual=outliers)


@compression_method("detach_significant", source="arXiv:2503.01901", phase="refine")
def detach_significant(model: CompressibleModel, *, fraction: Fraction = 0.005, intervals: Count = 8) -> None:
    """ReQuant, after quantization (Hu et al. 2025): restore the weights with the largest post-quantization integral."""
    gradients, changes = integrate_gradient(model, intervals)
    scores = torch.cat([(gradients[name].abs().mean(0) * changes[name].abs()).flatten() for name in changes])
    masks = mark_largest(scores, fraction).split([change.numel() for change in changes.values()])
    for (name, change), mask in zip(changes.items(), masks, strict=True):
        tensor, restored = model.tensors[name], (-change).where(mask.view_as(change), 0)
        model.tensors[name] = replace(tensor, residual=restored + (0 if tensor.residual is None else tensor.residual))


def integrate_gradient(model: CompressibleModel, intervals: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the loss's gradients at points on the line from W to Q(W), [intervals, *shape], and Q(W) - W."""
    tensors = {name: model.tensors[name] for name in model.matrices}
    exact = {name: tensor.compose([factor.values for factor in tensor.factors]) for name, tensor in tensors.items()}
    changes = {name: tensor.to_dense() - exact[name] for name, tensor in tensors.items()}
    gradients = {name: change.new_zeros(intervals, *change.shape) for name, change in changes.items()}
    batches = list(model.iter_batches())
    for interval in range(intervals):
        point = {name: (exact[name] + (interval + 0.5) / intervals * changes[name]).requires_grad_() for name in exact}
        for batch in batches:
            with torch.enable_grad():
                loss = model.compute_loss(batch, point) / len(batches)
            grads = torch.autograd.grad(loss, [*point.values()], materialize_grads=True)
            for name, gradient in zip(point, grads, strict=True):
                gradients[name][interval] += gradient
    return gradients, changes


def mark_largest(scores: Tensor, fraction: float) -> Tensor:
    order = scores.flatten().argsort(descending=True, stable=True)
    return (order.argsort() < int(fraction * len(order))).view_as(scores)


def check_blocks(shape: tuple[int, ...], options: dict[str, int]) -> str:
    fits = not shape[0] % options["blocks"] and not prod(shape[1:]) % options["blocks"]
    return "" if fits else f"its sides cannot be divided into {options['blocks']} blocks"


@compression_method("blast", source="arXiv:2410.21262", phase="factorize", check_shape=check_blocks)
def blast(model: CompressibleModel, *, blocks: Count = 2, rank: Count = 16, steps: Count = 50) -> None:
    """BLAST (Lee et al. 2024): block (i, j) is Uᵢ·diag(sᵢⱼ)·Vⱼᵀ, with bases shared along block rows and columns.

    The factors start from the SVD, and take the paper's preconditioned steps undamped, as exact least squares.
    """
    for name in model.matrices:
        weight = model.tensors[name].factors[0].values.flatten(1).double()
        if rank * (sum(weight.shape) + blocks**2) >= weight.numel():
            continue
        target = weight.reshape(blocks, len(weight) // blocks, blocks, -1)
        left, values, right = torch.linalg.svd(weight, full_matrices=False)
        u, v = (basis[:, :rank].reshape(blocks, -1, rank) for basis in (left, right.T))
        s = values[:rank].expand(blocks, blocks, rank)
        for _ in range(steps):
            u = _solve(
                torch.einsum("ijr,jrq,ijq->irq", s, v.mT @ v, s), torch.einsum("iajb,ijr,jbr->iar", target, s, v)
            )
            v = _solve(
                torch.einsum("ijr,irq,ijq->jrq", s, u.mT @ u, s), torch.einsum("iajb,ijr,iar->jbr", target, s, u)
            )
            projected = torch.einsum("iajb,iar,jbr->ijr", target, u, v)
            s = _solve((u.mT @ u)[:, None] * (v.mT @ v), projected[:, :, None])[:, :, 0]
        model.tensors[name] = model.tensors[name].factorize("iar,ijr,jbr->iajb", u, s, v)


def _solve(gram: Tensor, rows: Tensor) -> Tensor:
    return rows @ torch.linalg.pinv(gram, hermitian=True)


@compression_method("align_weights", source="arXiv:1911.07053", phase="edit")
def align_weights(model: CompressibleModel, *, old_classes: Count = 1) -> None:
    """Weight Aligning (Zhao et al. 2020): scale the last layer's rows for new classes to the old rows' mean norm.

    This removes the bias toward new classes after class-incremental training. To save bytes, add `half`.
    """
    head = model.tensors[model.matrices[-1]].to_dense()
    old, new = head[:old_classes], head[old_classes:]
    aligned = torch.cat([old, new * old.norm(dim=1).mean() / new.norm(dim=1).mean()])
    model.tensors[model.matrices[-1]] = FactoredTensor.from_tensor(aligned)
