"""The state dicts that a plain PyTorch loop and each verb produce for a zoo model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from ripieno.trainers import Context, Split, Tensors, run_kind
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.training.epoch_batches import get_block
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS
from ripieno.trainers.weights.model_file import load_model, save_model
from tests.trainers.zoo.model_case import SAMPLES, CaseTask, ModelCase

SEED = 5
BATCH = 4
STEPS = 4
ADAMW: Mapping[str, Any] = {"name": "adamw", "lr": 0.01, "weight_decay": 0.1}
SGD: Mapping[str, Any] = {"name": "sgd", "lr": 0.01, "momentum": 0.9, "weight_decay": 0.1}
CLIP_NORM = 1.0

Step: TypeAlias = tuple[Any, AbstractContextManager[None]]
"""The batch of a step and the RNG context in which it runs."""


class Compared(NamedTuple):
    ours: Mapping[str, Tensor]
    plain: Mapping[str, Tensor]


class CaseRunner:
    """Trains a model case in one process, one work item at a time."""

    def __init__(self, case: ModelCase) -> None:
        self.case = case
        self.context = Context(CaseTask(case), SEED)
        self.work_id = 0

    def run(self, kind: str, inputs: Mapping[str, Tensors], **params: Any) -> tuple[Mapping[str, Tensors], Any]:
        self.work_id += 1
        return run_kind(kind, inputs, {"model": {}, **params}, self.context.for_work(self.work_id))

    def initialize(self, optimizer: Mapping[str, Any]) -> Mapping[str, Tensors]:
        return self.run("init", {}, optimizer=optimizer)[0]

    @property
    def model(self) -> FlatModel:
        return self.context.model({})

    def named(self, weights: Tensors) -> Mapping[str, Tensor]:
        return self.model.layout.to_state_dict(weights)

    def gradient(self, weights: Tensors, block: int) -> Tensors:
        return self.run("gradient", {"weights": weights}, epoch=0, block=block, batch_size=BATCH)[0]["gradient"]

    def batches(self, order: Tensor, block: int, count: int = 1) -> list[Any]:
        """Return the batches of a block, loaded by torch's DataLoader."""
        parts = torch.split(get_block(order, block, count * BATCH), BATCH)
        numbers = [part.tolist() for part in parts]
        return [*DataLoader(self.context.dataset(Split.TRAIN), batch_sampler=numbers, collate_fn=self.case.collate)]


def build_model(case: ModelCase) -> nn.Module:
    torch.manual_seed(SEED)
    return case.make()


def get_full_state(model: nn.Module) -> Mapping[str, Tensor]:
    """Return all parameters and buffers, including any that the module's own `state_dict` omits."""
    return {name: tensor.detach().clone() for name, tensor in nn.Module.state_dict(model).items()}


def train_plain_loop(
    case: ModelCase, model: nn.Module, settings: Mapping[str, Any], steps: Iterable[Step], clip_norm: float | None
) -> torch.optim.Optimizer:
    """Train with the loop that a user would write."""
    options = {name: value for name, value in settings.items() if name != "name"}
    optimizer = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[settings["name"]](model.parameters(), **options)
    model.train()
    for batch, rng in steps:
        with rng:
            optimizer.zero_grad()
            loss = case.loss(model, batch)
            loss.backward()  # type: ignore[no-untyped-call]
            if clip_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
            optimizer.step()
    optimizer.zero_grad()
    return optimizer


def compare_gradient_steps(
    case: ModelCase, after: Callable[[CaseRunner, Tensors, nn.Module], None] | None = None
) -> Compared:
    """Compare `train` with one worker. `after` is called with the weights and the plain model."""
    runner = CaseRunner(case)
    outputs = runner.initialize(ADAMW)
    weights, optimizer = outputs["weights"], outputs["optimizer"]
    chances = []
    for block in range(STEPS):
        gradient = runner.gradient(weights, block)
        number = runner.work_id
        chances.append(runner.context.for_work(number))
        outputs, _ = runner.run(
            "aggregate",
            {"weights": weights, "optimizer": optimizer, f"gradient.{number}": gradient},
            gradients=[number],
            samples=[float(BATCH)],
            optimizer=ADAMW,
            clip_norm=CLIP_NORM,
            keep_mean=False,
        )
        weights, optimizer = outputs["weights"], outputs["optimizer"]
    model = build_model(case)
    order = runner.context.order(0)
    steps = [(runner.batches(order, block)[0], rng.randomness()) for block, rng in enumerate(chances)]
    train_plain_loop(case, model, ADAMW, steps, CLIP_NORM)
    compared = Compared(runner.named(weights), get_full_state(model))
    if after is not None:
        after(runner, weights, model)
    return compared


def compare_local_steps(case: ModelCase) -> Compared:
    """Compare the pseudo-gradient and buffers after local steps of `train`."""
    runner = CaseRunner(case)
    weights = runner.initialize(ADAMW)["weights"]
    settings = {"blocks": [[0, 3, 3]], "batch_size": BATCH, "stop_after": 3, "optimizer": SGD, "clip_norm": CLIP_NORM}
    outputs, _ = runner.run("local_steps", {"weights": weights}, **settings)
    model = build_model(case)
    batches = runner.batches(runner.context.order(0), 1, count=3)
    with runner.context.for_work(runner.work_id).randomness():
        train_plain_loop(case, model, SGD, [(batch, nullcontext()) for batch in batches], CLIP_NORM)
    layout, gradient = runner.model.layout, outputs["gradient"]
    plain = get_full_state(model)
    before = layout.to_state_dict(weights)
    deltas = {piece.name: before[piece.name] - plain[piece.name] for piece in layout.pieces}
    ours = dict(zip(deltas, layout.views(gradient[PARAMETERS]), strict=True))
    return Compared(
        {**ours, **{name: gradient[BUFFER + name] for name in layout.buffers}},
        {**deltas, **{name: plain[name] for name in layout.buffers}},
    )


def compare_client_update(case: ModelCase) -> Compared:
    """Compare the update of the only client in a FedAvg round."""
    runner = CaseRunner(case)
    weights = runner.initialize(ADAMW)["weights"]
    settings = {"client": "0", "simulated": None, "epochs": 2, "batch_size": BATCH, "optimizer": SGD}
    outputs, metrics = runner.run("local_update", {"weights": weights}, **settings)
    number = runner.work_id
    context = runner.context.for_work(number)
    model = build_model(case)
    shuffled = SubsetLoader(context, Split.TRAIN, torch.arange(SAMPLES), BATCH)
    batches = [shuffled.context.batch(shuffled.split, step) for epoch in range(2) for step in shuffled.steps(epoch)]
    with context.randomness():
        train_plain_loop(case, model, SGD, [(batch, nullcontext()) for batch in batches], None)
    combined, _ = runner.run(
        "combine",
        {"weights": weights, f"update.{number}": outputs["update"]},
        updates=[{"id": number, "client": "0", "samples": metrics["samples"]}],
        rule={"name": "fedavg"},
        population=1,
        proxy={"split": "validation", "samples": 3},
    )
    return Compared(runner.named(combined["weights"]), get_full_state(model))


def compare_trial(case: ModelCase) -> Compared:
    """Compare a search trial in two segments."""
    runner = CaseRunner(case)
    settings = {"number": 1, "batch_size": BATCH, "optimizer": ADAMW, "clip_norm": CLIP_NORM, "validation": 0}
    first, _ = runner.run("trial", {}, start=0.0, end=0.5, **settings)
    second, _ = runner.run("trial", first, start=0.5, end=1.0, **settings)
    own = runner.context.with_seed(derive_seed(SEED, "trial", 1))
    model = build_model(case)
    steps = [
        (runner.batches(own.order(0), step)[0], own.for_work(step).randomness()) for step in range(SAMPLES // BATCH)
    ]
    train_plain_loop(case, model, ADAMW, steps, CLIP_NORM)
    return Compared(runner.named(second["weights"]), get_full_state(model))


def validation_loss(runner: CaseRunner, model: nn.Module) -> float:
    """Return a plain model's validation loss, computed with the RNG state of the last work item."""
    model.eval()
    with runner.context.for_work(runner.work_id).randomness(), torch.no_grad():
        batch = runner.context.batch(Split.VALIDATION, torch.arange(SAMPLES))
        return runner.case.loss(model, batch).item()


def save_and_reload(runner: CaseRunner, weights: Tensors, folder: Path) -> nn.Module:
    """Save the weights, and load them into a new model with a different initialization."""
    file = folder / "model.safetensors"
    save_model(runner.model.layout, weights, file, {})
    torch.manual_seed(SEED + 1)
    return load_model(runner.case.make(), file)
