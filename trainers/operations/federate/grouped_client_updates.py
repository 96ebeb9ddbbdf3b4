"""Wrappers that let `combine` accept the stacked, summed or averaged updates of groups of clients."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from math import sqrt

import msgspec
from torch import Tensor

from ripieno.trainers.aggregation.model_averaging import average_models
from ripieno.trainers.operations.federate.server_aggregation import UpdateInfo
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.tensors.deterministic_sums import squared_distance, weighted_sum
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_mutable

UPDATE, UPDATES, SUM, MEAN = "update.", "updates.", "sum.", "mean."
"""Input prefixes for one client's update, and for stacked, summed and averaged updates. The first work id follows."""


def with_stacked_updates(kind: Kind) -> Kind:
    """Wrap `combine` so that an input "updates.<id>" is split into "update.<id>", "update.<id + 1>" and so on."""

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        split: dict[str, Tensors] = {}
        for name, value in inputs.items():
            if name.startswith(UPDATES):
                others, first_id = select_mutable(inputs["weights"]), int(name.removeprefix(UPDATES))
                for row in range(len(value[PARAMETERS])):
                    split[f"{UPDATE}{first_id + row}"] = {**others, **{key: rows[row] for key, rows in value.items()}}
            else:
                split[name] = value
        return kind(split, params, context)

    return run


def with_summed_updates(kind: Kind) -> Kind:
    """Wrap `combine` so that the inputs "sum.<id>" or "mean.<id>" become one update with the mean of all clients."""

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        sums, means = (_select_groups(inputs, prefix) for prefix in (SUM, MEAN))
        if not sums and not means:
            return kind(inputs, params, context)
        updates, weights = msgspec.convert(params["updates"], list[UpdateInfo]), inputs["weights"]
        counts = [update.samples if update.weight is None else update.weight for update in updates]
        summed = sum(counts)
        if sums:
            mean = _divide_sums(list(sums.values()), summed, weights)
        elif len(means) == 1:
            (only,) = means.values()
            mean = {**only, PARAMETERS: only[PARAMETERS].to(weights[PARAMETERS].device)}
        else:
            first_ids, totals = list(means), [0.0] * len(means)
            for u, count in zip(updates, counts, strict=True):
                totals[bisect_right(first_ids, u.id) - 1] += count
            mean = average_models(list(means.values()), totals, weights[PARAMETERS].device)
        norm = sqrt(squared_distance(mean[PARAMETERS], weights[PARAMETERS]))
        others = {name: value for name, value in inputs.items() if not name.startswith((SUM, MEAN))}
        total = UpdateInfo(updates[0].id, "", sum(update.samples for update in updates), weight=summed, norm=norm)
        outputs, metrics = kind(
            {**others, f"{UPDATE}{total.id}": mean},
            {**params, "updates": [msgspec.to_builtins(total)]},
            context,
        )
        norms = [update.norm or 0.0 for update in updates]
        coherence = _compute_coherence([count * n for count, n in zip(counts, norms, strict=True)], summed * norm)
        extra = {} if coherence is None else {"coherence": coherence}
        client_counts = {name: metrics[name] * len(updates) for name in ("counted", "dropped")}
        return outputs, {**metrics, **client_counts, "sum_norm2": sum(length**2 for length in norms), **extra}

    return run


def _divide_sums(sums: Sequence[Tensors], total: float, weights: Tensors) -> dict[str, Tensor]:
    """Return the mean model. Integer buffers are those of the first sum, and absent ones those of `weights`."""
    mean = {**select_mutable(weights), **sums[0]}
    for name, first in sums[0].items():
        if first.is_floating_point():
            mean[name] = weights[name].new_empty(first.shape)
            weighted_sum([value[name].view(-1) for value in sums], [1 / total] * len(sums), mean[name].view(-1))
    return mean


def _select_groups(inputs: Mapping[str, Tensors], prefix: str) -> dict[int, Tensors]:
    """Return the inputs with this prefix by their first work id, in ascending order."""
    ids = sorted(int(name.removeprefix(prefix)) for name in inputs if name.startswith(prefix))
    return {first_id: inputs[f"{prefix}{first_id}"] for first_id in ids}


def _compute_coherence(lengths: Sequence[float], sum_norm: float) -> float | None:
    """Return the norm-weighted mean pairwise cosine of vectors, from their norms aᵢ and the norm s of their sum.

    This is (s² - Σ aᵢ²) / ((Σ aᵢ)² - Σ aᵢ²), or None if fewer than two vectors are nonzero.
    """
    squares = sum(length**2 for length in lengths)
    if sum(length > 0 for length in lengths) < 2:
        return None
    return (sum_norm**2 - squares) / (sum(lengths) ** 2 - squares)
