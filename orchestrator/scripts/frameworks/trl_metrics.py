"""The metrics that TRL's SFT, DPO and reward trainers gather in every pass, and use only for their log.

Within a pass, their gathers see this rank alone. The results then travel with the step's totals.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from traceback import walk_stack
from typing import Any

import torch
from torch import Tensor

from ripieno._shared.private_names import get_private, set_private
from ripieno.orchestrator.scripts.balancing.step_division import Batch
from ripieno.orchestrator.scripts.balancing.step_totals import StepTotals
from ripieno.orchestrator.scripts.frameworks.attribute_replacement import replace_attribute

MODULES = ("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "trl.trainer.reward_trainer")
TOKEN_MEANS = ("entropy", "mean_token_accuracy", "logits/chosen", "logits/rejected")
EXTREME_SIGNS = {"min_reward": -1, "max_reward": 1}
TOKENS = "trl tokens"
ALL_ROWS = -1


def has_trl_metrics(trainer: object) -> bool:
    """Tell whether this is such a trainer. With another release's metrics, its gathers keep batches in place."""
    is_trl = any(base.__module__ in MODULES for base in type(trainer).__mro__)
    return is_trl and hasattr(trainer, "_metrics") and hasattr(trainer, "_total_train_tokens")


@contextmanager
def divert_metrics(trainer: Any, inputs: Mapping[str, Any], batch: Batch, totals: StepTotals) -> Iterator[None]:
    """Enclose `compute_loss`, and add what it records to the totals."""
    recorded = defaultdict[str, list[float]](list)
    kept_local: list[str] = []
    weights = _count_loss_tokens(inputs)
    with (
        replace_attribute(
            trainer.accelerator, "gather", partial(_gather_alone, trainer.accelerator.gather, kept_local)
        ),
        replace_attribute(trainer, "_metrics", get_private(trainer, "_metrics") | {"train": recorded}),
        replace_attribute(trainer, "_total_train_tokens", 0),
    ):
        yield
        copies = 1 if kept_local else trainer.accelerator.num_processes  # a subclass has gathered the count itself
        totals.add(TOKENS, get_private(trainer, "_total_train_tokens") / copies)
    recorded.pop("num_tokens", None)
    for name, values in recorded.items():
        key = f"trl/{ALL_ROWS if batch.share else batch.row}/{name}"
        for value in values:
            if name in EXTREME_SIGNS:
                totals.add_maximum(key, value * EXTREME_SIGNS[name])
            else:
                totals.add_mean(key, value, weights.get(name, batch.mass))


def record_metrics(trainer: Any, totals: StepTotals, rows: int) -> None:
    """Give the trainer one value of each metric for each of a step's batches per rank, as its gathers would have."""
    metrics = get_private(trainer, "_metrics")["train"]
    tokens = get_private(trainer, "_total_train_tokens") + round(totals.read().get(TOKENS, 0))
    set_private(trainer, "_total_train_tokens", tokens)
    for key, value in (totals.read_means("trl/") | totals.read_maxima("trl/")).items():
        row, _, name = key.partition("/")
        metrics[name] += [value * EXTREME_SIGNS.get(name, 1)] * (rows if int(row) == ALL_ROWS else 1)
    if tokens:
        metrics["num_tokens"] = [tokens]


def _gather_alone(gather: Callable[[Any], Any], kept_local: list[str], value: Any) -> Any:
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_stack(sys._getframe(1)))
    caller = next(module for module in modules if not module.startswith("accelerate."))
    if caller not in MODULES or not isinstance(value, Tensor):
        return gather(value)
    kept_local.append(caller)
    return torch.atleast_1d(value)


def _count_loss_tokens(inputs: Mapping[str, Any]) -> dict[str, float]:
    """Return the weights of the metrics that are means over tokens."""
    if "labels" in inputs:
        return dict.fromkeys(TOKEN_MEANS, float(inputs["labels"][..., 1:].ne(-100).sum()))
    if "completion_mask" not in inputs:
        return {}
    chosen, rejected = (float(half[..., 1:].sum()) for half in inputs["completion_mask"].chunk(2))
    return dict(zip(TOKEN_MEANS, (chosen + rejected, chosen, chosen, rejected), strict=True))
