"""Federated rounds for tests, made of the same operations that a strategy requests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ripieno.testing.example_tasks import Digits
from ripieno.trainers import Context, Split, Task, Tensors, run_kind
from ripieno.trainers.aggregation import make_rule

PLAIN_SGD: dict[str, Any] = {"name": "sgd", "lr": 0.1}


@dataclass
class Federation:
    """The global weights and the server and client state. `partition_seed` seeds the partition."""

    rule: Mapping[str, Any]
    clients: int = 4
    architecture: str = "mlp"
    epochs: int = 1
    batch_size: int = 64
    optimizer: Mapping[str, Any] = field(default_factory=lambda: PLAIN_SGD)
    alpha: float = 0.5
    proxy_samples: int = 50
    task: Task = field(default_factory=Digits)
    model: Mapping[str, Any] | None = None
    compression: Mapping[str, Any] | None = None
    server_optimizer: Mapping[str, Any] | None = None
    seed: int = 3
    work_id: int = 0
    partition_seed: int = 1
    proxy_balanced: bool = False

    def __post_init__(self) -> None:
        self.context = Context(self.task, self.seed)
        self.arguments = {"architecture": self.architecture} if self.model is None else self.model
        outputs, _ = self.run("init", {}, {"optimizer": self.optimizer})
        self.weights = outputs["weights"]
        self.control = make_rule(self.rule).control
        self.proximal = make_rule(self.rule).get_proximal()
        self.server: Tensors = {}
        self.states: dict[int, Tensors] = {}
        self.reaches: dict[int, float] = {}  # effective number of local steps, by work item
        self.metrics: Mapping[str, float] = {}

    def run(
        self, kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Any]
    ) -> tuple[Mapping[str, Tensors], Mapping[str, float]]:
        """Run the next work item."""
        self.work_id += 1
        return run_kind(kind, inputs, {"model": self.arguments, **params}, self.context.for_work(self.work_id))

    def local_update(self, client: int) -> tuple[Mapping[str, Tensors], Mapping[str, float]]:
        inputs = {"weights": self.weights}
        if self.control and self.server:
            inputs["server"] = self.server
        if self.control and client in self.states:
            inputs["client"] = self.states[client]
        partition = {
            "kind": "dirichlet",
            "clients": self.clients,
            "seed": self.partition_seed,
            "alpha": self.alpha,
            "minimum": 5,
        }
        params = {
            "client": str(client),
            "simulated": {"number": client, "partition": partition},
            "epochs": self.epochs,
            "batch_size": self.batch_size,
            "optimizer": self.optimizer,
            "control": self.control,
            "rule": self.rule,
            "proximal": self.proximal,
            "compression": self.compression,
        }
        outputs, metrics = self.run("local_update", inputs, params)
        self.reaches[self.work_id] = metrics.get("reach", metrics["steps"])
        return outputs, metrics

    def combine(
        self, sent: Mapping[int, tuple[str, float, Tensors]], extra_inputs: Mapping[str, Tensors]
    ) -> tuple[Mapping[str, Tensors], Mapping[str, float]]:
        """Aggregate `sent`, which maps a work item's ID to (client, samples, update)."""
        inputs = {"weights": self.weights, **extra_inputs}
        inputs |= {f"update.{work_id}": update for work_id, (_, _, update) in sent.items()}
        updates = [
            {"id": work_id, "client": name, "samples": n, "reach": self.reaches.get(work_id, 1.0)}
            for work_id, (name, n, _) in sent.items()
        ]
        params = {
            "updates": updates,
            "rule": self.rule,
            "population": self.clients,
            "proxy": {
                "split": Split.VALIDATION,
                "samples": self.proxy_samples,
                "balanced": self.proxy_balanced,
                "simulated": True,
            },
            "compression": self.compression,
            "optimizer": self.server_optimizer,
        }
        return self.run("combine", inputs, params)

    def round(self, clients: Sequence[int]) -> None:
        """Train these clients and aggregate their updates."""
        sent: dict[int, tuple[str, float, Tensors]] = {}
        extra_inputs: dict[str, Tensors] = {"server": self.server} if self.server else {}
        for client in clients:
            outputs, metrics = self.local_update(client)
            sent[self.work_id] = (str(client), metrics["samples"], outputs["update"])
            if self.control:
                extra_inputs[f"client.{self.work_id}"] = outputs["client"]
                if client in self.states:
                    extra_inputs[f"before.{self.work_id}"] = self.states[client]
                self.states[client] = outputs["client"]
        outputs, self.metrics = self.combine(sent, extra_inputs)
        self.weights, self.server = outputs["weights"], outputs.get("server", {})

    def accuracy(self) -> float:
        count = self.context.samples(Split.TEST)
        params = {"split": "test", "start": 0, "count": count}
        return self.run("evaluate", {"weights": self.weights}, params)[1]["accuracy"]
