"""The dependence of a transformers `Trainer`'s loss on the division of its samples."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.scripts.balancing.loop_options import LossKind
from ripieno.orchestrator.scripts.balancing.loss_check import judge_mean, run_loss
from ripieno.orchestrator.scripts.balancing.rebatch_probe import UNDECIDED
from ripieno.orchestrator.scripts.frameworks.attribute_replacement import replace_attribute
from ripieno.orchestrator.scripts.frameworks.trl_metrics import has_trl_metrics

LIBRARIES = ("ripieno", "transformers", "trl")


def find_override(trainer: object, method: str) -> str:
    """Return the name of a user's class that defines the method, or ""."""
    owners = (base for base in type(trainer).__mro__ if method in vars(base))
    return next((base.__name__ for base in owners if base.__module__.partition(".")[0] not in LIBRARIES), "")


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


def _compute_loss(trainer: Any, model: nn.Module, batch: Any, labels: Any) -> Tensor:
    trainer.current_gradient_accumulation_steps = trainer.args.gradient_accumulation_steps
    inputs = get_private(trainer, "_prepare_inputs")(batch)
    with trainer.compute_loss_context_manager():
        loss: Tensor = trainer.compute_loss(model, inputs, num_items_in_batch=labels)
    return loss
