"""A segment of a search trial with k-fold cross-validation: one model per fold, scored by their mean."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from statistics import fmean
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.errors import LabelsMissing, SamplesMissing
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.search.trial_training import run_trial
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


@dataclass(frozen=True, kw_only=True)
class FoldContext(Context):
    """A context that validates on the samples `held_out` of the training split, and trains on the samples `trained`."""

    fold: tuple[int, int]  # (index of this fold, number of folds)
    trained: Tensor
    held_out: Tensor

    def samples(self, split: Split) -> int:
        return len(self.trained if split is Split.TRAIN else self.held_out)

    def order(self, epoch: int) -> Tensor:
        seed = derive_seed(self.seed, "epoch", epoch)
        return self._orders[epoch % 2].get((seed, self.fold), lambda: self.shuffled(Split.TRAIN, self.trained, seed))

    def batch(self, split: Split, indices: Tensor) -> Any:
        return super().batch(*self.locate(split, indices))

    def locate(self, split: Split, indices: Tensor) -> tuple[Split, Tensor]:
        return Split.TRAIN, indices if split is Split.TRAIN else self.held_out[indices]


def run_trial_with_folds(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Do `run_trial`, for each fold in turn if the parameter "folds" gives their number.

    The output "weights" is then the first fold's model, and "optimizer" holds the rest of all folds' state. Metrics are
    means over the folds, except that "samples" is their sum. The trial diverges if any fold does.
    """
    given: dict[str, Any] = dict(params)
    if not (folds := given.pop("folds", 0)):
        return run_trial(inputs, params, context)
    threshold, costs = given.pop("least", None), given.pop("costs", ())
    state: dict[str, Tensor] = {}
    reports: list[Mapping[str, float]] = []
    for fold in range(folds):
        outputs, metrics = run_trial(
            _select_inputs(inputs, fold), {**given, "costs": () if fold else costs}, make_fold(context, fold, folds)
        )
        if not outputs:
            return {}, metrics
        reports.append(metrics)
        for output, tensors in outputs.items() if not (fold and given.get("last")) else ():
            state |= {f"{fold}/{output}/{name}": tensor.clone() for name, tensor in tensors.items()}
    means = {name: fmean(report[name] for report in reports if name in report) for name in reports[0]}
    means["samples"] = sum(report["samples"] for report in reports)
    value = means.get(f"validation_{given.get('metric')}")
    if (
        threshold is not None
        and value is not None
        and (value < threshold if given["mode"] == "max" else value > threshold)
    ):
        return {}, {**means, "beaten": 1.0}
    weights = _select(state, "0/weights/")
    rest = {name: tensor for name, tensor in state.items() if not name.startswith("0/weights/")}
    return {"weights": weights, **({} if given.get("last") else {"optimizer": rest})}, means


def make_fold(context: Context, fold: int, folds: int) -> FoldContext:
    """Return the context of one fold. Folds depend only on the run's seed, and are stratified if there are labels.

    Raises:
        SamplesMissing: There are fewer training samples than folds.
    """
    if (count := context.samples(Split.TRAIN)) < folds:
        raise SamplesMissing(Split.TRAIN, folds, count)
    order = torch.randperm(count, generator=torch.Generator().manual_seed(derive_seed(context.run_seed, "folds", 0)))

    def assign_folds() -> Tensor:
        try:
            stratified = order[torch.argsort(context.labels(Split.TRAIN)[order], stable=True)]
        except LabelsMissing:
            stratified = order
        return torch.argsort(stratified) % folds

    held = context._drawn.get(("folds", folds), assign_folds) == fold
    shared = {field.name: getattr(context, field.name) for field in fields(Context)}
    return FoldContext(**shared, fold=(fold, folds), trained=torch.arange(count)[~held], held_out=order[held[order]])


def _select_inputs(inputs: Mapping[str, Tensors], fold: int) -> Mapping[str, Tensors]:
    if "optimizer" not in inputs:  # the first segment
        return inputs
    weights = _select(inputs["optimizer"], f"{fold}/weights/") if fold else inputs["weights"]
    return {"weights": weights, "optimizer": _select(inputs["optimizer"], f"{fold}/optimizer/")}


def _select(state: Tensors, prefix: str) -> Tensors:
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}
