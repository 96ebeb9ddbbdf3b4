"""Dynamic sparse training: a fixed number of weights is active, and the weakest are replaced at intervals.

Source: Evci et al. 2020, RigL, arXiv:1911.11134 (the schedule, ERK and `gradient`); Mocanu et al. 2018, SET,
arXiv:1707.04780 (`random`); Dettmers, Zettlemoyer 2019, arXiv:1907.04840 (`momentum`); Huang et al. 2023, DST-EE,
arXiv:2211.16667 (`exploration`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from math import cos, isfinite, log, pi
from zlib import crc32

import torch
from torch import Tensor

from ripieno.trainers.hooks.hook_parameter_selection import select_parameters
from ripieno.trainers.model_execution_options import SparseOptions
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tensors.device_transfer import Scalar, read_scalars
from ripieno.trainers.weights.flat_parameter_layout import Layout

PRUNED, ACTIVATIONS, SETTINGS = "sparse.pruned.", "sparse.activations.", "sparse.settings"
"""Memory: a parameter's inverted mask, how often each of its weights was active, and a hash of the masks' options."""

EVERY = 100

ALREADY_SPARSE = 0.98
"""Weights with between this fraction of the budget and the budget keep their zeros as the first masks."""


class DynamicSparsity:
    """The key `sparse`. Methods take the model's trainable tensors in layout order. Raises HookInvalid."""

    def __init__(self, options: SparseOptions, layout: Layout, seed: int, memory: dict[str, Tensor]) -> None:
        self._options, self._seed, self._memory = options, seed, memory
        self.names = select_parameters(layout, options.parameters, "sparse")
        self._settings = crc32(repr((options.density, options.distribution, self.names)).encode())

    def ensure_masks(self, weights: Sequence[Tensor]) -> None:
        """Keep the largest weights, unless the memory has masks. In a new model these are at random positions."""
        if SETTINGS in self._memory and int(self._memory[SETTINGS]) == self._settings:
            return
        for name in [name for name in self._memory if name.startswith((PRUNED, ACTIVATIONS))]:
            del self._memory[name]
        chosen = [weights[number] for number in self.names]
        sizes = [weight.numel() for weight in chosen]
        shares = sizes if self._options.distribution == "uniform" else [sum(weight.shape) for weight in chosen]
        counts = [max(1, count) for count in apportion(round(self._options.density * sum(sizes)), shares, sizes)]
        present = [int(weight.count_nonzero()) for weight in chosen]
        if all(present) and ALREADY_SPARSE * sum(counts) <= sum(present) <= sum(counts):
            counts = present
        generator = self._make_generator(0)
        for name, weight, count in zip(self.names.values(), chosen, counts, strict=True):
            self._memory[PRUNED + name] = ~select_largest(weight.abs(), count, generator)
        self._memory[SETTINGS] = torch.tensor(self._settings)
        self.apply_masks(weights)

    def apply_masks(self, weights: Sequence[Tensor]) -> None:
        """Zero the pruned weights."""
        for number, name in self.names.items():
            weights[number].masked_fill_(self._memory[PRUNED + name], 0)

    def update_masks(
        self,
        weights: Sequence[Tensor],
        gradients: Sequence[Tensor | None],
        get_state: Callable[[int], Mapping[str, Tensor]],
        step: int,
        progress: float,
    ) -> dict[str, Scalar]:
        """Drop and regrow weights if this step is due, and return metrics. Regrown weights start at 0."""
        options = self._options
        if step % (options.every or EVERY) or progress >= options.until or not options.drop:
            return {}
        fraction = options.drop / 2 * (1 + cos(pi * progress / options.until))
        generator = self._make_generator(step)
        pruned = {number: self._memory[PRUNED + name] for number, name in self.names.items()}
        active = {
            number: int(count) for number, count in read_scalars({n: (~p).sum() for n, p in pruned.items()}).items()
        }
        kept = {number: count - int(fraction * count) for number, count in active.items()}
        scores = {
            number: self._score(name, gradients[number], get_state(number), step) for number, name in self.names.items()
        }
        grown = [active[number] - kept[number] for number in self.names]
        if options.grow == "momentum":  # layers get the freed weights in proportion to their mean momentum
            means = read_scalars({n: scores[n].masked_fill(pruned[n], 0).sum() / active[n] for n in self.names})
            grown = apportion(sum(grown), list(means.values()), [weights[n].numel() - kept[n] for n in self.names])
        metrics: dict[str, Scalar] = {"sparse/regrown": 0.0}
        for (number, name), count in zip(self.names.items(), grown, strict=True):
            mask = select_largest(weights[number].abs().masked_fill_(pruned[number], -1), kept[number], generator)
            mask |= select_largest(scores[number].masked_fill(mask, -1), count, generator)
            new = mask & pruned[number]
            for state in get_state(number).values() if options.grow != "momentum" else ():
                if state.shape == new.shape:
                    state.masked_fill_(new, 0)
            pruned[number].copy_(~mask)
            metrics["sparse/regrown"] += new.sum()
            metrics[f"sparse/density/{name}"] = (kept[number] + count) / mask.numel()
        self.apply_masks(weights)
        return metrics

    def _score(self, name: str, gradient: Tensor | None, state: Mapping[str, Tensor], step: int) -> Tensor:
        """Return each weight's non-negative score for regrowth."""
        pruned, grow = self._memory[PRUNED + name], self._options.grow
        if gradient is None or grow == "random":
            return torch.zeros_like(pruned, dtype=torch.float32)  # ties are broken at random
        if grow == "momentum":  # falls back to the gradient if the optimizer has no momentum
            momentum = state.get("exp_avg", state.get("momentum_buffer", gradient))
            momentum = (momentum if momentum.shape == gradient.shape else gradient).abs()
            second = state.get("exp_avg_sq")
            return momentum if second is None or second.shape != gradient.shape else momentum / (second.sqrt() + 1e-8)
        if grow == "exploration":
            activations = self._memory.setdefault(ACTIVATIONS + name, torch.zeros_like(pruned, dtype=torch.float32))
            return gradient.abs() + self._options.exploration * log(step) / (activations.add_(~pruned) + 1)
        return gradient.abs()

    def _make_generator(self, step: int) -> torch.Generator:
        return torch.Generator().manual_seed(derive_seed(self._seed, "sparse", step))


class LocalSparsity:
    """The key `sparse` in local steps, which have no masks: the weights that arrive as zeros stay zero.

    Their updates are collected and added at the end, so that the outer step can score them for regrowth.
    """

    def __init__(self, options: SparseOptions, layout: Layout, weights: Sequence[Tensor]) -> None:
        numbers = select_parameters(layout, options.parameters, "sparse")
        self._withheld = {number: (weights[number] == 0, torch.zeros_like(weights[number])) for number in numbers}

    def apply_masks(self, weights: Sequence[Tensor]) -> None:
        for number, (pruned, update) in self._withheld.items():
            update += weights[number] * pruned
            weights[number].masked_fill_(pruned, 0)

    def release_updates(self, weights: Sequence[Tensor]) -> None:
        for number, (_, update) in self._withheld.items():
            weights[number].add_(update)


def select_largest(scores: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Return a mask of the `count` largest scores, with ties broken at random."""
    shuffled = torch.randperm(scores.numel(), generator=generator).to(scores.device)
    order = scores.reshape(-1)[shuffled].argsort(descending=True, stable=True)
    mask = torch.zeros(scores.numel(), dtype=torch.bool, device=scores.device)
    return mask.index_fill_(0, shuffled[order[:count]], True).view(scores.shape)


def apportion(total: int, shares: Sequence[float], limits: Sequence[int]) -> list[int]:
    """Divide `total` <= sum(limits) in proportion to the shares. What exceeds a limit goes to the others."""
    exact = [Fraction(share) if isfinite(share) and share > 0 else Fraction(1, 10**50) for share in shares]
    counts, rest = [0] * len(exact), sum(exact, Fraction(0))
    for number in sorted(range(len(exact)), key=lambda number: limits[number] / exact[number]):
        counts[number] = min(limits[number], round(total * exact[number] / rest))
        total, rest = total - counts[number], rest - exact[number]
    return counts
