"""Many small federations at once. The server runs Ripieno's operation "combine".

For speed, the clients of all rules and seeds take their SGD steps in one vectorized pass. Federations with the same
seed share their splits, partition, initial weights, sampled clients and batches.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, vmap
from torch.utils.data import TensorDataset

from benchmarks.fedlaw.default_tasks import SmallMlp
from ripieno.trainers import Context, Split, Tensors, run_kind
from ripieno.trainers.data.client_partition import Dirichlet, partition
from ripieno.trainers.tasks.losses import compute_loss

STEPS = 10
BATCH_SIZE = 16
REGRESSION_BINS = 5


@dataclass(frozen=True)
class Setting:
    """A federation. In each round, `cohort` of the `clients` train. The first `mislabeled` have wrong labels."""

    dataset: str
    proxy: int
    cohort: int
    clients: int
    alpha: float
    lr: float = 0.1
    momentum: float = 0.0
    mislabeled: int = 0
    batch_norm: bool = False
    metric: str = "accuracy"

    def describe_data(self) -> str:
        notes = {
            "momentum": self.momentum,
            f"{self.mislabeled} clients mislabeled": self.mislabeled,
            "BatchNorm": self.batch_norm,
            f"metric `{self.metric}`": self.metric != "accuracy",
        }
        return ", ".join([self.dataset, *(note for note, applies in notes.items() if applies)])


class Federation:
    """One rule's global model, and the clients' data."""

    def __init__(self, setting: Setting, rule: Mapping[str, Any], seed: int) -> None:
        self.setting = setting
        self.rule = rule
        self.context = Context(SmallMlp(setting.dataset, seed, setting.batch_norm, setting.metric), seed)
        self.layout = self.context.model({}).layout
        self.weights = self.context.model({}).weights()
        self.server: Tensors = {}
        self.kept_rounds = 0
        self.tuned_rounds = 0
        self._random = torch.Generator().manual_seed(seed)
        self._inputs, self._targets = self._get_tensors(Split.TRAIN)
        classes = self._targets
        if classes.is_floating_point():  # clients differ in the range of their targets
            classes = classes.argsort().argsort() * REGRESSION_BINS // len(classes)
        self._parts = partition(Dirichlet(setting.clients, seed, setting.alpha, 10), TensorDataset(classes, classes))

    def sample_clients(self) -> list[int]:
        return torch.randperm(self.setting.clients, generator=self._random)[: self.setting.cohort].tolist()

    def draw_batches(self, client: int) -> tuple[Tensor, Tensor]:
        """Return a round's inputs [STEPS, BATCH_SIZE, features] and their targets."""
        own = self._parts[client]
        indices = own[torch.randint(len(own), (STEPS, BATCH_SIZE), generator=self._random)]
        targets = self._targets[indices]
        if client < self.setting.mislabeled:
            targets = (targets + 1) % (self._targets.max() + 1)
        return self._inputs[indices], targets

    def combine(self, number: int, models: Mapping[int, Tensors]) -> None:
        """Aggregate the state dicts of a round's clients."""
        updates = {f"update.{client}": self.layout.flatten_state(state) for client, state in models.items()}
        params: dict[str, Any] = {
            "model": {},
            "round": number,
            "rule": self.rule,
            "population": self.setting.clients,
            "updates": [{"id": each, "client": str(each), "samples": len(self._parts[each])} for each in models],
            "proxy": {"split": "validation", "samples": self.setting.proxy, "balanced": False, "simulated": True},
        }
        inputs = {"weights": self.weights, "server": self.server, **updates}
        outputs, metrics = run_kind("combine", inputs, params, self.context)
        self.server = outputs.get("server", {})
        self.weights = dict(outputs["weights"])
        self.kept_rounds += int(metrics.get("fedlaw_kept", 0))
        self.tuned_rounds += int(metrics.get("fine_tuned", 0))

    def compute_test_loss(self) -> float:
        model = self.context.model({})
        model.load(self.weights)
        with torch.no_grad():
            return compute_loss(self.context.task, model.module.eval(), self._get_tensors(Split.TEST)).mean.item()

    def _get_tensors(self, split: Split) -> tuple[Tensor, ...]:
        dataset = self.context.dataset(split)
        assert isinstance(dataset, TensorDataset)
        return dataset.tensors


def run_round(federations: Sequence[Federation], number: int) -> None:
    """Run one round, counted from 1, of federations that have the same setting."""
    cohorts = [federation.sample_clients() for federation in federations]
    clients = [(each, client) for each, cohort in zip(federations, cohorts, strict=True) for client in cohort]
    states = [federation.layout.to_state_dict(federation.weights) for federation in federations]
    stacked = {
        name: torch.stack([state[name] for state in states]).repeat_interleave(len(cohorts[0]), dim=0)
        for name in states[0]
    }
    inputs, targets = zip(*(federation.draw_batches(client) for federation, client in clients), strict=True)
    _train_clients(federations[0], stacked, torch.stack(inputs, dim=1), torch.stack(targets, dim=1))
    trained = zip(*(tensor.detach().unbind() for tensor in stacked.values()), strict=True)
    for federation, cohort in zip(federations, cohorts, strict=True):
        federation.combine(number, {client: dict(zip(stacked, next(trained), strict=True)) for client in cohort})


def _train_clients(example: Federation, stacked: Mapping[str, Tensor], inputs: Tensor, targets: Tensor) -> None:
    """Train stacked state dicts in place, on batches [STEPS, clients, …]."""
    task = example.context.task
    module = example.context.model({}).module.train()
    parameters = [stacked[name].requires_grad_() for name, _ in module.named_parameters()]
    optimizer = torch.optim.SGD(parameters, example.setting.lr, example.setting.momentum)

    def compute_client_loss(state: dict[str, Tensor], batch: tuple[Tensor, Tensor]) -> Any:
        model: Any = lambda features: functional_call(module, state, features)  # noqa: E731
        return task.loss(model, batch)

    for batch in zip(inputs, targets, strict=True):
        optimizer.zero_grad()
        vmap(compute_client_loss)(dict(stacked), batch).sum().backward()
        optimizer.step()
