"""Balanced steps for the `Trainer` of transformers.

Its loop counts batches, so it gets the usual number of placeholders. A step's last one runs all of this rank's passes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import ceil
from typing import Any

import torch
import transformers

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.accelerate_batches import (
    check_accelerator,
    synchronize_sampler,
    unwrap_loader,
)
from ripieno.orchestrator.own_loop.balancing.balanced_loader import BalancedLoader
from ripieno.orchestrator.own_loop.balancing.loop_options import Options, warn_without_accumulation


class BalancedTrainer(transformers.Trainer):
    """A `Trainer` that divides each step's batches among the ranks by their cost and the ranks' speed.

    To use a subclass of `Trainer`, derive from this class and it, in that order.

    Args:
        *args: The arguments of `Trainer`.
        cost: Each training sample's cost, as a sequence or a function of its index. For a list or a `datasets.Dataset`,
            it defaults to the column `length_column_name`, or else to the length of `input_ids`.
        **kwargs: The keyword arguments of `Trainer`.
    """

    def __init__(self, *args: Any, cost: Sequence[float] | Callable[[Any], float] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._cost = cost
        self._steps: Any = None
        self._epoch_iterator: object = None  # that of transformers, which only tells the epochs apart

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train like `transformers.Trainer.train`. Raises LoopError for what cannot be balanced."""
        for name in ("deepspeed", "fsdp", "auto_find_batch_size"):
            if getattr(self.args, name, None):
                raise LoopError(f"{name} is not supported by BalancedTrainer. Remove it.")
        for name in ("training_step", "get_batch_samples"):
            if getattr(type(self), name) is not getattr(BalancedTrainer, name):
                raise LoopError(
                    f"{type(self).__name__}.{name} would get placeholders instead of batches. Define it in a subclass "
                    "of Trainer, and use `class Balanced(BalancedTrainer, YourTrainer)`."
                )
        accumulate = self.args.gradient_accumulation_steps
        warn_without_accumulation("gradient_accumulation_steps", accumulate, self.args.world_size)
        self._epoch_iterator = None
        try:
            return super().train(*args, **kwargs)
        finally:
            self._end_epoch()

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: torch.device) -> Any:
        """Return a step's placeholders."""
        if epoch_iterator is not self._epoch_iterator:
            self._begin_epoch(is_first=self._epoch_iterator is None)
            self._epoch_iterator = epoch_iterator
        self._step: Any = next(self._steps, None)
        if self._step is None:  # transformers 5.0 asks for a whole epoch's batches after resuming
            return [], None
        remaining = self._epoch_length - self._step.index * self.args.gradient_accumulation_steps
        empty = {name: values[:0] for name, values in self._last_placeholder.items()}
        return [*[empty] * (min(num_batches, remaining) - 1), self._last_placeholder], self._num_items

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        """At a step's last placeholder, run the inherited method on each of this rank's batches, and add the losses."""
        loss = torch.zeros((), device=self.args.device)
        if inputs is not self._last_placeholder:
            return loss
        for number, batch in enumerate(self._step, 1):
            self.accelerator.sync_gradients = number == len(self._step)
            loss += super().training_step(model, batch, num_items_in_batch)
        return loss

    def _begin_epoch(self, *, is_first: bool) -> None:
        self._end_epoch()
        assert self.model_wrapped is not None
        check_accelerator(self.accelerator, self.model_wrapped)
        prepared = self.callback_handler.train_dataloader
        loader = unwrap_loader(prepared)
        accumulate = self.args.gradient_accumulation_steps
        Options(accumulate).check_loader(loader)
        self._epoch_length = len(loader)
        start_step = 0
        if is_first and not self.args.ignore_data_skip:
            start_step = self.state.global_step % ceil(len(loader) / accumulate)
        cost = self._find_lengths(loader.dataset) if self._cost is None else self._cost
        options = Options(accumulate, cost, start_step=start_step, on_load=self._count_items)
        synchronize_sampler(prepared)
        self._steps = iter(BalancedLoader(loader, self.model_wrapped, options))

    def _end_epoch(self) -> None:
        if self._steps is not None:
            self._steps.close()
            self._steps = None

    def _find_lengths(self, dataset: Any) -> Callable[[int], float] | None:
        """Return the default cost, if the samples are stored and thus cheap to read twice."""
        rows: Any = self.train_dataset
        is_table = hasattr(rows, "column_names") and getattr(rows, "format", {}).get("type") != "custom"
        if not (is_table or isinstance(rows, list)) or len(rows) != len(dataset) or not isinstance(rows[0], Mapping):
            return None
        if (column := self.args.length_column_name) in rows[0]:
            return lambda index: rows[index][column]
        if "input_ids" in rows[0]:
            return lambda index: len(rows[index]["input_ids"])
        return None

    def _count_items(self, batches: list[Any]) -> None:
        """Let transformers count the step's labels on all ranks, and its inputs in the last placeholder."""
        loaded, self._num_items = super().get_batch_samples(iter(batches), len(batches), self.args.device)
        batches[:] = loaded
        if self._num_items is not None and self.args.world_size > 1 and not self.args.average_tokens_across_devices:
            raise LoopError(
                "with average_tokens_across_devices=False, a batch's weight depends on the rank that runs it. Set it "
                "to True."
            )
        self._last_placeholder: dict[str, torch.Tensor] = {
            name: torch.cat([batch[name].flatten() for batch in batches])
            for name in (getattr(self.model, "main_input_name", "input_ids"), "attention_mask")
            if all(name in batch and torch.is_tensor(batch[name]) for batch in batches)
        }
