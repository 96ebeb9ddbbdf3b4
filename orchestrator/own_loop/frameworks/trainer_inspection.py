"""The lengths of a transformers `Trainer`'s samples, and the dependence of its loss on their division."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Sized
from functools import partial
from math import inf
from typing import Any

from torch import Tensor, nn

from ripieno.orchestrator.own_loop.balancing.loop_options import LossKind
from ripieno.orchestrator.own_loop.balancing.loss_check import judge_mean, run_loss
from ripieno.orchestrator.own_loop.balancing.rebatch_probe import UNDECIDED
from ripieno.orchestrator.own_loop.frameworks.attribute_replacement import replace_attribute
from ripieno.orchestrator.own_loop.frameworks.trl_metrics import has_trl_metrics
from ripieno.private_names import get_private

LIBRARIES = ("ripieno", "transformers", "trl")
PAIR = ("prompt_ids", "chosen_ids", "rejected_ids")


def find_override(trainer: object, method: str) -> str:
    """Return the name of a user's class that defines the method, or ""."""
    owners = (base for base in type(trainer).__mro__ if method in vars(base))
    return next((base.__name__ for base in owners if base.__module__.partition(".")[0] not in LIBRARIES), "")


def find_lengths(trainer: Any, dataset: Any, *, may_compute: bool) -> Callable[[int], float] | None:
    """Return the default cost, if the samples are stored and thus cheap to read twice, or with `may_compute`."""
    rows = trainer.train_dataset
    is_table = hasattr(rows, "column_names") and getattr(rows, "format", {}).get("type") != "custom"
    if rows is None or not (is_table or isinstance(rows, list) or may_compute) or len(rows) != len(dataset):
        return None
    first = rows[0]
    if not isinstance(first, Mapping):
        return None
    if (column := trainer.args.length_column_name) in first:
        return lambda index: rows[index][column]
    if "input_ids" in first:
        return lambda index: len(rows[index]["input_ids"])
    if all(name in first for name in PAIR):
        return lambda index: min(_measure_pair(rows[index]), getattr(trainer.args, "max_length", None) or inf)
    sequences = [name for name in first if _holds_tokens(str(name)) and isinstance(first[name], Sized)]
    if sequences and may_compute:
        return lambda index: _measure_longest(rows[index], sequences)
    return None


def check_loss(
    trainer: Any, model: nn.Module, take: Callable[[Any], Any], batches: Sequence[Any], indices: Sequence[Sequence[Any]]
) -> LossKind:
    """Compare `compute_loss` on a batch and its parts. `take` returns a batch as the loop gets it, and its labels."""
    if name := find_override(trainer, "training_step"):
        return LossKind(f"{name}.training_step cannot be run without training, so its loss could not be checked")
    if getattr(trainer, "aux_loss_enabled", False):
        return LossKind("the experts' load-balancing loss depends on the batch")
    if "aot" in str(getattr(trainer.args, "loss_type", "")):
        return LossKind("the loss `aot` sorts the samples of a batch")
    taken = list(map(take, batches))
    compute = partial(_compute_loss, trainer, labels=taken[0][1])
    with replace_attribute(trainer, "log", lambda *args, **kwargs: None):
        outcomes = run_loss(model, compute, [batch for batch, _ in taken], [trainer])
    counts = list(map(len, indices[1:]))
    if outcomes.measure_error([1.0, 1.0]) <= 1 and (outcomes.whole.loss or outcomes.is_conclusive):
        return LossKind(is_summed=True)
    kind = judge_mean(outcomes, counts, batches)
    is_dpo = has_trl_metrics(trainer) and not find_override(trainer, "compute_loss")  # it starts at log 2 for all
    return LossKind() if kind.obstacle == UNDECIDED and is_dpo else kind


def _holds_tokens(column: str) -> bool:
    return "input_ids" in column or column in PAIR


def _measure_longest(row: Mapping[str, Any], columns: Sequence[str]) -> int:
    return max(len(row[column]) for column in columns)


def _measure_pair(row: Mapping[str, Any]) -> int:
    return len(row["prompt_ids"]) + max(len(row["chosen_ids"]), len(row["rejected_ids"]))


def _compute_loss(trainer: Any, model: nn.Module, batch: Any, labels: Any) -> Tensor:
    trainer.current_gradient_accumulation_steps = trainer.args.gradient_accumulation_steps
    inputs = get_private(trainer, "_prepare_inputs")(batch)
    with trainer.compute_loss_context_manager():
        loss: Tensor = trainer.compute_loss(model, inputs, num_items_in_batch=labels)
    return loss
