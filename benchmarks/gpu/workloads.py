"""The timed cases. Ripieno and the plain loop read their settings from the same spec."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.gpu.project import Project
from benchmarks.gpu.session import Session

ENDLESS = 10_000
"""Epochs or rounds that no timed run reaches."""

CLIENTS, CLIENTS_PER_ROUND = 100, 20
TINY_BATCH = 10
BASE_LIMIT_S = 180.0


class Workload(NamedTuple):
    """A model under a verb.

    Attributes:
        task: A class of `programs.models`.
        steps: Batches in the training data, or in those of a client.
        gpu_gb: An upper estimate of one side's GPU memory.
        base: The shape of the Llama that it loads, if any.
    """

    verb: str
    task: str
    batch_size: int
    steps: int
    gpu_gb: float
    precision: str = "float32"
    loaders: int = 0
    base: str = ""

    def shrink(self) -> Workload:
        steps = 1 if self.verb == "federate" else 10
        return self._replace(batch_size=TINY_BATCH, steps=steps, gpu_gb=1, loaders=0, base=self.base and "tiny")

    @property
    def period(self) -> int:
        """The steps in the timed unit: a step, a trial's epoch or a round."""
        return {"train": 1, "search": self.steps, "federate": self.steps * CLIENTS_PER_ROUND}[self.verb]

    def make_spec(self, *, is_tiny: bool) -> dict[str, Any]:
        loop = {"batch_size": self.batch_size, "precision": self.precision, "optimizer": {"name": "adamw", "lr": 1e-4}}
        sections = {
            "train": {**loop, "epochs": ENDLESS, "evaluate_every": {"epochs": ENDLESS}},
            "search": {
                **loop,
                "epochs": ENDLESS,
                "method": "random",
                "trials": 2,
                "space": {"optimizer.lr": {"log": [1e-4, 2e-4]}},
            },
            "federate": {
                "clients": CLIENTS,
                "clients_per_round": CLIENTS_PER_ROUND,
                "rounds": ENDLESS,
                "aggregation": "fedavg",
                "evaluate_every": {"rounds": 1},
                "local": {**loop, "optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9}},
            },
        }
        samples = self.batch_size * self.steps * (CLIENTS if self.verb == "federate" else 1)
        return {
            "task": f"programs.models:{self.task}",
            "task_args": {"samples": samples, "tiny": is_tiny},
            self.verb: {"workers": 1, **sections[self.verb]},
            "loader": {"num_workers": self.loaders},
            "resources": {"per_worker": {"gpu": 1}},
        }


STEPS: Mapping[str, Workload] = {
    "step-mlp": Workload("train", "Mlp", 64, 800, 1),
    "step-resnet18": Workload("train", "ResNet18", 128, 400, 2, "bfloat16"),
    "step-resnet50": Workload("train", "ResNet50", 64, 500, 5, "bfloat16", loaders=4),
    "step-gpt2": Workload("train", "Gpt2", 8, 2000, 16, "bfloat16"),
    "step-lora": Workload("train", "Lora", 4, 2000, 11, "bfloat16", base="1B"),
}
ROUNDS: Mapping[str, Workload] = {
    "trial-cnn": Workload("search", "Cnn", 50, 200, 1),
    "trial-resnet18": Workload("search", "ResNet18", 50, 200, 2),
    "round-cnn": Workload("federate", "Cnn", 50, 10, 1),
    "round-resnet18": Workload("federate", "ResNet18", 50, 10, 2),
}
ADAPTER: Mapping[str, Workload] = {"adapter": Workload("train", "Lora", 4, 4000, 36, "bfloat16", base="7B")}


def save_base(session: Session, shape: str) -> Path:
    """Return the folder of a Llama with random weights."""
    folder = session.scratch / f"llama-{shape}"
    if not folder.exists():
        with Project(session, f"base-{shape}", BASE_LIMIT_S) as project:
            project.run("programs.llama_base", shape, "saved")
            (project.folder / "saved").rename(folder)
    return folder


def describe_shortage(session: Session, needed_gb: float) -> str:
    return f"it needs a GPU with {needed_gb:.0f} GB, and this one has {session.gpu_gb:.0f} GB"
