"""Balanced steps for Lightning's `Trainer`.

Its loop counts batches, and the ranks meet before each. So it gets the usual number of placeholders, and a step's last
one runs all of this rank's passes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.balanced_loader import BalancedLoader
from ripieno.orchestrator.own_loop.balancing.loop_options import Options, warn_without_accumulation

if TYPE_CHECKING or "lightning" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.pytorch.strategies import DDPStrategy
    from lightning.pytorch.utilities.model_helpers import is_overridden
else:
    from pytorch_lightning.strategies import DDPStrategy
    from pytorch_lightning.utilities.model_helpers import is_overridden

ONE_LOADER = "BalancedStrategy needs one training DataLoader, and a `training_step` without `dataloader_iter`."


class BalancedStrategy(DDPStrategy):
    """A replacement for the strategy "ddp" that divides each step's batches by their cost and the ranks' speed.

    Args:
        cost: Each training sample's cost in any unit, such as its length, as a sequence or a function of its index.
        **kwargs: The arguments of `DDPStrategy`, such as `find_unused_parameters`.
    """

    def __init__(self, *, cost: Sequence[float] | Callable[[Any], float] | None = None, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._cost = cost
        self._steps: Any = None
        self._passes: Iterator[Any] | None = None  # set while the last pass waits for Lightning's call of `backward`

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    def process_dataloader(self, dataloader: Any) -> object:
        trainer = self._trainer
        if not trainer.training:
            return dataloader
        if not trainer.lightning_module.automatic_optimization:
            raise LoopError("automatic_optimization=False is not supported by BalancedStrategy. Use strategy='ddp'.")
        owners = (trainer.lightning_module, trainer.datamodule)
        if any(is_overridden("on_before_batch_transfer", owner) for owner in owners):
            raise LoopError(
                "on_before_batch_transfer is not supported by BalancedStrategy. Move its code to the loader's "
                "collate_fn, or to on_after_batch_transfer."
            )
        Options(1, self._cost).check_loader(dataloader)
        warn_without_accumulation("accumulate_grad_batches", trainer.accumulate_grad_batches, self.world_size)
        return _Placeholders(dataloader)

    def batch_to_device(self, batch: Any, device: torch.device | None = None, dataloader_idx: int = 0) -> Any:
        return batch if isinstance(batch, _Placeholder) else super().batch_to_device(batch, device, dataloader_idx)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Return the sum of this rank's losses at a step's last placeholder, and 0 at the others."""
        placeholder, *others = args
        if not isinstance(placeholder, _Placeholder):
            raise LoopError(ONE_LOADER)
        trainer = self._trainer
        if placeholder.is_first:
            self._begin_epoch(placeholder.loader)
        earlier = torch.zeros((), device=self.root_device)
        count = trainer.fit_loop.batch_idx + 1
        if count % trainer.accumulate_grad_batches and count != trainer.num_training_batches:
            return earlier
        step = next(self._steps)
        passes = iter(step)
        for _ in range(len(step) - 1):
            loss = self._run_forward(next(passes), *others, **kwargs)["loss"]
            super().backward(loss / trainer.accumulate_grad_batches, self.optimizers[0])
            earlier = earlier + loss.detach()
        outputs = self._run_forward(next(passes), *others, **kwargs)
        self._passes = passes
        return {**outputs, "loss": outputs["loss"] + earlier}

    def backward(self, closure_loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        if self._passes is None:
            return closure_loss
        loss = super().backward(closure_loss, *args, **kwargs)
        next(self._passes, None)
        self._passes = None
        return loss

    def on_exception(self, exception: BaseException) -> None:
        self._end_epoch()
        super().on_exception(exception)

    def on_train_end(self) -> None:
        self._end_epoch()
        super().on_train_end()

    def _begin_epoch(self, loader: Any) -> None:
        """After a checkpoint within an epoch, Lightning takes the remaining number of batches from the start."""
        self._end_epoch()
        trainer = self._trainer
        done = trainer.fit_loop.batch_idx
        if done % trainer.accumulate_grad_batches:
            raise LoopError("BalancedStrategy cannot resume within an optimizer step. Use another checkpoint.")
        options = Options(trainer.accumulate_grad_batches, self._cost, max_batches=trainer.num_training_batches - done)
        assert self.model is not None
        self._steps = iter(BalancedLoader(loader, self.model, options))

    def _end_epoch(self) -> None:
        if self._steps is not None:
            self._steps.close()
        self._steps = None
        self._passes = None

    def _run_forward(self, batch: Any, *args: Any, **kwargs: Any) -> Mapping[str, Any]:
        batch = self.batch_to_device(self.precision_plugin.convert_input(batch))
        self._trainer._logger_connector.on_batch_start(batch)  # `self.log` weights a value by this batch's size
        outputs = super().training_step(batch, *args, **kwargs)
        named = outputs if isinstance(outputs, Mapping) else {"loss": outputs}
        if named.get("loss") is None:
            raise LoopError("`training_step` returned no loss. Under DDP, every batch needs one.")
        return named


class _Placeholder:
    """What Lightning's loop, and thus its batch hooks, get in place of a batch."""

    def __init__(self, loader: Any, *, is_first: bool) -> None:
        self.loader = loader
        self.is_first = is_first

    def to(self, *args: object, **kwargs: object) -> NoReturn:
        """Lightning calls this only if it has combined the placeholders of several loaders."""
        raise LoopError(ONE_LOADER)

    def __getitem__(self, key: object) -> NoReturn:
        raise LoopError(
            "with BalancedStrategy, on_train_batch_start and on_train_batch_end get a placeholder. Read the batch in "
            "training_step or on_after_batch_transfer."
        )


class _Placeholders:
    """A loader of placeholders, with the length and the attributes of the real one."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[_Placeholder]:
        return (_Placeholder(self._loader, is_first=number == 0) for number in range(len(self)))

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)
