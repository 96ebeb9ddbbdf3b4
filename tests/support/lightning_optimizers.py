"""A LightningModule whose argument `recipe` selects one of many forms of `configure_optimizers`."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import lightning
import torch
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

from ripieno.lightning import LightningTask


class Damped(optim.SGD):
    """Keeps an option outside its parameter groups."""

    def __init__(self, params: Any, lr: float = 0.1, damping: float = 1.0) -> None:
        super().__init__(params, lr)
        self.damping = damping

    def step(self, closure: Any = None) -> Any:
        with torch.enable_grad():
            loss = closure and closure()
        for parameter in (p for group in self.param_groups for p in group["params"]):
            parameter.grad.mul_(self.damping)
        super().step()
        return loss


class Module(lightning.LightningModule):
    def __init__(self, recipe: str = "head", lr: float = 0.05, width: int = 5) -> None:
        super().__init__()
        self.recipe, self.lr = recipe, lr
        self.first, self.body, self.head = nn.Linear(4, 4), nn.Linear(4, width), nn.Linear(width, 2)
        generator = torch.Generator().manual_seed(0)
        for parameter in self.parameters():
            parameter.data.normal_(generator=generator)

    def forward(self, features: Any) -> Any:
        return self.head(self.body(self.first(features)).tanh())

    def training_step(self, batch: Any) -> Any:
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch: Any) -> None:
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self) -> Any:
        with_trainer = {"warm_up": self._warm_up, "one_cycle": self._one_cycle, "cosine": self._cosine}
        return {**with_trainer, "progress": self._progress}.get(self.recipe, getattr(self, f"_{self.recipe}"))()

    def _progress(self) -> Any:
        optimizer = optim.SGD(self.parameters())
        return [optimizer], [lr_scheduler.LambdaLR(optimizer, lambda _: 0.5**self.current_epoch)]

    def _head(self) -> Any:
        return optim.AdamW(self.head.parameters(), lr=self.lr, betas=(0.8, 0.9), weight_decay=0.3)

    def _cycled_head(self) -> Any:
        optimizer = self._head()
        return [optimizer], [{"scheduler": lr_scheduler.CyclicLR(optimizer, 0.01, 0.1, 3), "interval": "step"}]

    def _custom(self) -> Any:
        return [Damped(self.parameters(), self.lr, damping=0.3)]

    def _make_groups(self) -> optim.Optimizer:
        biases = {"params": [self.body.bias, self.head.bias], "weight_decay": 0.0, "name": "biases"}
        head = {"params": [self.head.weight], "lr": 3 * self.lr}
        return optim.AdamW([biases, {"params": [self.body.weight]}, head], lr=self.lr, weight_decay=0.5)

    def _warm_up(self) -> Any:
        def scale(step: int) -> float:
            return min(step / 3, 1 - step / self.trainer.estimated_stepping_batches)

        scheduler = lr_scheduler.LambdaLR(optimizer := self._make_groups(), scale)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    def _one_cycle(self) -> Any:
        optimizer, batches = optim.Adam(self.parameters()), len(self.trainer.datamodule.train_dataloader())
        scheduler = lr_scheduler.OneCycleLR(optimizer, self.lr, epochs=self.trainer.max_epochs, steps_per_epoch=batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def _cosine(self) -> Any:
        optimizer = optim.SGD(self.parameters(), lr=self.lr)
        return [optimizer], [lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs, eta_min=0.01)]

    def _decay(self, **config: Any) -> Any:
        optimizer = optim.SGD(self.parameters(), lr=self.lr, momentum=0.5, nesterov=True)
        return [optimizer], [{"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.5), **config}]

    def _every_other_step(self) -> Any:
        return self._decay(interval="step", frequency=2)

    def _every_other_epoch(self) -> Any:
        return self._decay(frequency=2)

    def _plateau(self, monitor: str = "val_loss") -> Any:
        optimizer = self._make_groups()
        scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, "max", factor=0.5, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": monitor}

    def _training_plateau(self) -> Any:
        return self._plateau("train_loss")

    def _uneven(self) -> Any:
        optimizer = self._make_groups()
        return [optimizer], [lr_scheduler.CosineAnnealingLR(optimizer, 4, eta_min=0.01)]

    def _two(self) -> Any:
        return [optim.SGD(self.body.parameters()), optim.SGD(self.head.parameters())]

    def _closure(self) -> Any:
        return optim.LBFGS(self.parameters())


class Rows(lightning.LightningDataModule):
    """Five batches in a fixed order, and three rows that are dropped."""

    features = torch.randn(43, 4, generator=torch.Generator().manual_seed(0))
    rows = TensorDataset(features, (features[:, 0] > 0).long())

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.rows, batch_size=8, drop_last=True)

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(TensorDataset(1.1 * self.features, self.rows.tensors[1]), batch_size=43)


class Fit(LightningTask):
    module, data_module = Module, Rows


class BatchMeans(Module):
    """Averages its batches' losses, which weighs the samples of a short batch more."""

    def on_validation_epoch_start(self) -> None:
        self.losses: dict[int, list[torch.Tensor]] = defaultdict(list)  # by loader

    def validation_step(self, batch: Any) -> None:
        self.losses[0].append(self.training_step(batch))

    def on_validation_epoch_end(self) -> None:
        self.log("val_loss", torch.stack(self.losses[0]).mean())
        self.losses.clear()


class ShortBatch(Rows):
    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(super().val_dataloader().dataset, batch_size=20)


class Validate(LightningTask):
    module, data_module = BatchMeans, ShortBatch
