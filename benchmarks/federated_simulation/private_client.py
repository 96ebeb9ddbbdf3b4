"""A DP-SGD client's speed and memory: Ripieno against its own loop over samples, and against Opacus.

Each system has a process with one thread. They take turns, each an epoch of eight Poisson batches of 32 on average.

- step, ms: CPU time, in the turns after the first.
- memory, MB: the growth of the peak resident memory after the imports and the data were loaded.
- error: the relative distance of a clipped sum from that of a plain loop.
"""

from __future__ import annotations

import os
import re
import sys
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import cache
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.baseline_environments import ensure_packages
from benchmarks.federated_simulation import model_and_data
from benchmarks.federated_simulation.model_and_data import BATCH, LEARNING_RATE
from benchmarks.harness import Report, describe_range
from ripieno.trainers import Context, Split, Task, run_kind
from ripieno.trainers.training import sample_gradient_chunks
from ripieno.trainers.training.dp_sgd import PrivateStep, SamplePrivacy
from ripieno.trainers.training.training_loop_options import TrainOptions

OPACUS = ("opacus==1.6.0", "opt-einsum==3.4.0")
OPACUS_MODES = {"Opacus": "hooks", "Opacus, ghost clipping": "ghost"}
LOOP = "ripieno, one pass per sample"
SYSTEMS = ("ripieno", LOOP, *OPACUS_MODES)
STEPS = 8
CLIP_NORM = NOISE_MULTIPLIER = 1.0


class Client(Task):
    def model(self) -> nn.Module:
        return model_and_data.model(model_and_data.model_name())

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(*(tensor[: STEPS * BATCH] for tensor in model_and_data.data("t10k")))


def measure_private_client(report: Report, repetitions: int) -> None:
    """Add a row for each model and system."""
    packages = ensure_packages("opacus", *OPACUS)
    for model in ("mlp", "cnn"):
        with ExitStack() as stack:
            pools = {system: stack.enter_context(ProcessPoolExecutor(1, get_context("spawn"))) for system in SYSTEMS}
            starts = {system: pool.submit(_prepare_process, model, packages) for system, pool in pools.items()}
            before_mb = {system: start.result() for system, start in starts.items()}
            turns = [
                {system: pool.submit(_time_step_ms, system).result() for system, pool in pools.items()}
                for _ in range(1 + repetitions)
            ]
            for system, pool in pools.items():
                report.rows.append(
                    {
                        "model": f"private {model}",
                        "system": system,
                        **describe_range("step, ms", [turn[system] for turn in turns[1:]]),
                        "memory, MB": pool.submit(_read_peak_mb).result() - before_mb[system],
                        "error": None if system in OPACUS_MODES else pool.submit(_measure_error).result(),
                    }
                )


def _prepare_process(model: str, packages: Path) -> float:
    """Load the same modules and data for every system. Return the resident memory in MB."""
    os.environ[model_and_data.MODEL] = model
    sys.path.append(str(packages))
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    import_module("opacus")
    import_module("torch._dynamo")  # an optimizer imports it on first use
    Client().data(Split.TRAIN)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    return _read_peak_mb()


def _read_peak_mb() -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6


def _time_step_ms(system: str) -> float:
    train_epoch = _build_opacus(OPACUS_MODES[system]) if system in OPACUS_MODES else _build_ripieno(system)
    started_s = time.process_time()
    train_epoch()
    return 1000 * (time.process_time() - started_s) / STEPS


@cache
def _build_ripieno(system: str) -> Callable[[], object]:
    if system == LOOP:
        sample_gradient_chunks.MIN_CHUNK = sys.maxsize
    context = Context(Client(), 0)
    inputs = {"weights": context.model({}).weights()}
    params: dict[str, Any] = {
        "client": "0",
        "simulated": None,
        "model": {},
        "epochs": 1,
        "batch_size": BATCH,
        "optimizer": {"name": "sgd", "lr": LEARNING_RATE},
        "privacy": {"clip_norm": CLIP_NORM, "noise_multiplier": NOISE_MULTIPLIER},
    }
    return lambda: run_kind("local_update", inputs, params, context)


@cache
def _build_opacus(mode: str) -> Callable[[], object]:
    plain = Client().model()
    engine = import_module("opacus").PrivacyEngine()
    module, optimizer, *criterion, loader = engine.make_private(
        module=plain,
        optimizer=torch.optim.SGD(plain.parameters(), LEARNING_RATE),
        data_loader=DataLoader(Client().data(Split.TRAIN), BATCH),
        noise_multiplier=NOISE_MULTIPLIER,
        max_grad_norm=CLIP_NORM,
        grad_sample_mode=mode,
    )
    compute_loss: Any = criterion[0] if criterion else cross_entropy

    def train_epoch() -> None:
        for images, labels in loader:
            optimizer.zero_grad()
            compute_loss(module(images), labels).backward()
            optimizer.step()

    return train_epoch


def _measure_error() -> float:
    context = Context(Client(), 0)
    model, samples = context.model({}), torch.arange(BATCH)
    step = PrivateStep(SamplePrivacy(CLIP_NORM, 0.0), samples, model, TrainOptions(batch_size=BATCH), context)
    step.compute_gradient(next(step.sample_batches()))
    found: Tensor = BATCH * model.take_gradient()["parameters"]
    expected = torch.zeros_like(found, dtype=torch.float64)
    for sample in samples.split(1):
        images, labels = context.batch(Split.TRAIN, sample)
        parts = torch.autograd.grad(cross_entropy(model.module(images), labels), step.parameters)
        gradient = parameters_to_vector(parts).double()
        expected += gradient * min(1.0, CLIP_NORM / float(gradient.norm()))
    return float((found - expected).norm() / expected.norm())
