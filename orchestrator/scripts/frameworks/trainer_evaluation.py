"""The evaluation loop of a transformers `Trainer` while ranks are absent."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from accelerate.utils import send_to_device

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.scripts.evaluation.batch_coverage import find_member, list_absent
from ripieno.orchestrator.scripts.evaluation.replicated_loader import ReplicatedLoader, can_replicate, keep_first_part
from ripieno.orchestrator.scripts.frameworks.attribute_replacement import replace_attribute
from ripieno.orchestrator.scripts.ranks.evaluation_guard import Evaluation, MissingRowsError

COUNT_LABELS = "_get_num_items_in_batch"


def evaluate_all_rows(trainer: Any, loader: Any, run_loop: Callable[[Any], Any]) -> Any:
    """Return the output of `run_loop` for a loader, and run it again if a rank is lost meanwhile.

    Raises:
        LoopError: The rows of an absent rank cannot be read, or `compute_metrics` has already counted some rows.
    """
    rank = find_member()
    if rank is None:
        return run_loop(loader)
    guard = rank.collectives.guard
    gather = trainer.gather_function
    tries_shards = not (can_replicate(loader) and list_absent(rank))
    if tries_shards:
        try:
            with guard.watch(Evaluation(is_replicated=False)):
                return run_loop(loader)
        except MissingRowsError:
            if trainer.args.batch_eval_metrics or not can_replicate(loader):
                raise
        if trainer.accelerator.gradient_state.active_dataloader is loader:
            loader.end()
    keeps_padding = gather == trainer.accelerator.gather  # as `Seq2SeqTrainer` may choose
    batches = ReplicatedLoader(loader, rank, is_extra=tries_shards, keeps_padding=keeps_padding)

    def gather_once(value: Any) -> Any:
        return keep_first_part(value, gather(value))

    with ExitStack() as stack:
        stack.enter_context(guard.allow_copies())
        stack.enter_context(replace_attribute(trainer, "gather_function", gather_once))
        if trainer.args.average_tokens_across_devices:
            count = partial(_count_labels, get_private(trainer, COUNT_LABELS), batches, rank.state.world_size)
            stack.enter_context(replace_attribute(trainer, COUNT_LABELS, count))
        return run_loop(batches)


def _count_labels(count: Callable[..., Any], batches: ReplicatedLoader, ranks: int, own: Any, device: Any) -> Any:
    """Return the number by which the `Trainer` divides a batch's loss: that of the labels in all ranks' batches."""
    total = count([send_to_device(batch, device) for batch in batches.simultaneous], device)
    return None if total is None else total // ranks  # every rank has counted all of them
