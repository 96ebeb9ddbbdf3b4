"""The baselines. `python -m programs.plain_loops SPEC` does the work of a spec in plain PyTorch, until it is ended.

`python -m programs.plain_loops SPEC SECONDS` trains an adapter until the process has that age, and saves it.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Subset

from ripieno import Split

from . import models

EVALUATION_BATCH = 250  # Ripieno's default
OPTIMIZERS = {"adamw": torch.optim.AdamW, "sgd": torch.optim.SGD}


class Loop:
    """A model on the GPU, with the settings of a spec's section."""

    def __init__(self, spec: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
        device = torch.accelerator.current_accelerator()
        assert device is not None
        self.device = device
        self.settings = settings
        self.loaders: int = spec["loader"]["num_workers"]
        self.task: models.Timed = getattr(models, spec["task"].partition(":")[2])(**spec["task_args"])
        self.model: nn.Module = self.task.model().to(device)

    def make_optimizer(self) -> torch.optim.Optimizer:
        options = dict(self.settings["optimizer"])
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        optimizer: torch.optim.Optimizer = OPTIMIZERS[options.pop("name")](trained, **options)
        return optimizer

    def make_loader(self, data: Dataset[Any]) -> DataLoader[Any]:
        is_parallel = self.loaders > 0
        return DataLoader(
            data,
            self.settings["batch_size"],
            shuffle=True,
            num_workers=self.loaders,
            pin_memory=is_parallel,
            persistent_workers=is_parallel,
            # A fork shares the data, and is the default only before Python 3.14.
            multiprocessing_context="fork" if is_parallel else None,
        )

    def move(self, batch: Iterable[Tensor]) -> list[Tensor]:
        return [part.to(self.device, non_blocking=True) for part in batch]

    def train(self, batches: Iterable[Any], optimizer: torch.optim.Optimizer) -> None:
        is_mixed = self.settings["precision"] == "bfloat16"
        self.model.train()
        for batch in batches:
            with torch.autocast(self.device.type, torch.bfloat16, enabled=is_mixed):
                loss = self.task.loss(self.model, self.move(batch))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    @torch.no_grad()
    def evaluate(self, data: Dataset[Any]) -> dict[str, float]:
        self.model.eval()
        scores = [self.task.score(self.model, self.move(batch)) for batch in DataLoader(data, EVALUATION_BATCH)]
        return {name: torch.stack([score[name] for score in scores]).mean().item() for name in scores[0]}

    def repeat_epochs(self) -> Iterator[Any]:
        return chain.from_iterable(repeat(self.make_loader(self.task.data(Split.TRAIN))))


def train_trial(loop: Loop) -> None:
    loader = loop.make_loader(loop.task.data(Split.TRAIN))
    validation = loop.task.data(Split.VALIDATION)
    optimizer = loop.make_optimizer()
    while True:
        loop.train(loader, optimizer)
        print(loop.evaluate(validation))


def federate(loop: Loop, clients: int, clients_per_round: int) -> None:
    """Run FedAvg over clients of equal size. The global model and the sum never leave the GPU."""
    data = loop.task.data(Split.TRAIN)
    validation = loop.task.data(Split.VALIDATION)
    shares = torch.randperm(loop.task.samples).chunk(clients)
    loaders = [loop.make_loader(Subset(data, share.tolist())) for share in shares]
    weights = [tensor for tensor in loop.model.state_dict().values() if tensor.is_floating_point()]
    while True:
        start = [tensor.clone() for tensor in weights]
        total = [torch.zeros_like(tensor) for tensor in weights]
        for client in torch.randperm(clients)[:clients_per_round].tolist():
            torch._foreach_copy_(weights, start)
            loop.train(loaders[client], loop.make_optimizer())
            torch._foreach_add_(total, weights, alpha=1 / clients_per_round)
        torch._foreach_copy_(weights, total)
        print(loop.evaluate(validation))


def train_adapter(loop: Loop, age_s: float) -> None:
    """Train, evaluate and save. The printed number of steps is what Ripieno then has to take."""
    # The process's start is known on the wall clock only.
    last_s = psutil.Process().create_time() + age_s
    batches = loop.repeat_epochs()
    steps = 0

    def take_batches() -> Iterator[Any]:
        nonlocal steps
        while steps < 2 or time.time() < last_s:
            steps += 1
            yield next(batches)

    loop.train(take_batches(), loop.make_optimizer())
    losses = {split: loop.evaluate(loop.task.data(split))["loss"] for split in (Split.VALIDATION, Split.TEST)}
    adapted: Any = loop.model
    adapted.save_pretrained("adapter")
    print("RESULT", json.dumps({"steps": steps, "test_loss": losses[Split.TEST]}))


def main(spec: Mapping[str, Any], age_s: float | None = None) -> None:
    torch.set_num_threads(1)  # as in a worker
    torch.manual_seed(0)
    if section := spec.get("federate"):
        federate(Loop(spec, section["local"]), section["clients"], section["clients_per_round"])
    elif section := spec.get("search"):
        train_trial(Loop(spec, section))
    elif age_s is not None:
        train_adapter(Loop(spec, spec["train"]), age_s)
    else:
        loop = Loop(spec, spec["train"])
        loop.train(loop.repeat_epochs(), loop.make_optimizer())


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_bytes()), *map(float, sys.argv[2:]))
