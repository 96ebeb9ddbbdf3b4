"""Task arithmetic, TIES, Iso-C and Model Stock on MLPs, against reference values from a separate prototype."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

from benchmarks.harness import Target
from benchmarks.method_accuracy.reference_values import make_agreement_target
from ripieno.trainers import Split, make_deterministic
from ripieno.trainers.data import Images, digits, fashion_mnist
from ripieno.trainers.merging import InMemory, Kept, Plan, get_method, merge

FOLDER = Path("/usr/share/datasets/fashion-mnist")
BASE_SAMPLES, VALIDATION, BATCH, BASE_EPOCHS = 10_000, 2_000, 64, 6
SEEDS, QUICK_SEEDS = 3, 1

Weights = dict[str, Tensor]
Network: TypeAlias = Callable[[int], nn.Sequential]
"""Builds a network from a seed. Its last layer is the head."""


@dataclass(frozen=True)
class Data:
    """Float images [N, 1, side, side] in [0, 1], and int64 labels [N]."""

    images: Tensor
    labels: Tensor

    def first(self, count: int) -> Data:
        return Data(self.images[:count], self.labels[:count])


def load(split: Split) -> Data:
    images: Images = fashion_mnist(split, FOLDER) if FOLDER.is_dir() else digits(split)
    scale = 255.0 if FOLDER.is_dir() else 16.0
    return Data(images.pixels.unsqueeze(1).float() / scale, images.labels)


def model(seed: int) -> nn.Sequential:
    """Build a 784-256-128-10 MLP."""
    torch.manual_seed(seed)
    inputs = 784 if FOLDER.is_dir() else 64
    return nn.Sequential(
        nn.Flatten(), nn.Linear(inputs, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10)
    )


def get_state(module: nn.Module) -> Weights:
    return {name: tensor.detach().clone() for name, tensor in module.state_dict().items()}


def train(
    start: Weights,
    data: Data,
    *,
    epochs: int,
    lr: float,
    seed: int,
    frozen_head: bool = False,
    network: Network = model,
) -> Weights:
    """Train with Adam, in a data order given by the seed."""
    module = network(0)
    module.load_state_dict(start)
    if frozen_head:
        module[-1].requires_grad_(False)
    optimizer = torch.optim.Adam([p for p in module.parameters() if p.requires_grad], lr=lr)
    generator = torch.Generator().manual_seed(seed)
    for _ in range(epochs):
        for indices in torch.split(torch.randperm(len(data.labels), generator=generator), BATCH):
            optimizer.zero_grad()
            cross_entropy(module(data.images[indices]), data.labels[indices]).backward()
            optimizer.step()
    return get_state(module)


def accuracy(weights: Weights, data: Data, network: Network = model) -> float:
    module = network(0).eval()
    module.load_state_dict(weights)
    with torch.no_grad():
        return float((module(data.images).argmax(1) == data.labels).double().mean())


def merge_models(name: str, base: Weights, sources: Sequence[Weights], **options: Any) -> Weights:
    """Merge with Ripieno's streaming implementation."""
    method = get_method(name)
    kept = Kept()
    named = tuple(InMemory(f"source {number}", source) for number, source in enumerate(sources))
    merge(Plan(method, method.options(options), named, InMemory("base", base) if method.needs_base else None), kept)
    return kept.tensors


# -- four tasks into one model ------------------------------------------------------------------------------------


def rotated(data: Data, seed: int) -> Data:
    return Data(data.images.rot90(1, (2, 3)), data.labels)


def inverted(data: Data, seed: int) -> Data:
    return Data(1 - data.images, data.labels)


def noisy(data: Data, seed: int, deviation: float = 0.5) -> Data:
    noise = torch.randn(data.images.shape, generator=torch.Generator().manual_seed(seed))
    return Data((data.images + deviation * noise).clamp(0, 1), data.labels)


def half_of_the_classes(data: Data, seed: int) -> Data:
    mask = data.labels < 5
    return Data(data.images[mask], data.labels[mask])


TASKS: Sequence[Callable[[Data, int], Data]] = (rotated, inverted, noisy, half_of_the_classes)
GRID = (0.05, 0.1, 0.15, 0.2, 0.25, 0.3, 0.4, 0.5, 0.6, 0.8, 1.0)
WIDE_GRID = (0.5, 1.0, 1.5, 2.0, 2.5, 3.0, 4.0, 6.0, 8.0)
FINE_TUNES: Mapping[str, Mapping[str, Any]] = {"A": {"epochs": 4, "lr": 1e-3}, "B": {"epochs": 1, "lr": 3e-4}}
METHODS: Mapping[str, tuple[str, Mapping[str, Any], Sequence[float]]] = {
    "base": ("task_arithmetic", {}, (0.0,)),
    "uniform mean": ("task_arithmetic", {}, (0.25,)),
    "task arithmetic": ("task_arithmetic", {}, GRID),
    "TIES, density .2": ("ties", {"density": 0.2}, GRID),
    "TIES, density .5": ("ties", {"density": 0.5}, GRID),
    "Iso-C": ("iso_c", {}, WIDE_GRID),
}
REFERENCE: Mapping[tuple[str, str], tuple[float, float | None]] = {
    ("A", "base"): (0.423, 0.029),
    ("B", "base"): (0.458, 0.035),
    ("A", "uniform mean"): (0.496, 0.010),
    ("B", "uniform mean"): (0.522, 0.019),
    ("A", "task arithmetic"): (0.505, 0.009),
    ("B", "task arithmetic"): (0.576, 0.021),
    ("A", "TIES, density .2"): (0.467, None),
    ("B", "TIES, density .2"): (0.511, None),
    ("A", "TIES, density .5"): (0.490, None),
    ("B", "TIES, density .5"): (0.547, None),
    ("A", "Iso-C"): (0.573, 0.003),
    ("B", "Iso-C"): (0.711, 0.004),
}
"""Reference accuracy relative to each task's fine-tune, averaged over tasks: mean and deviation of three seeds."""


def four_tasks(seed: int) -> Iterator[tuple[str, str, float, float]]:
    """Yield (setting, method, best α, normalized test accuracy), with α chosen on 2,000 validation images."""
    train_data, test = load(Split.TRAIN).first(BASE_SAMPLES), load(Split.TEST)
    validation = load(Split.VALIDATION).first(VALIDATION)
    base = train(get_state(model(seed)), train_data, epochs=BASE_EPOCHS, lr=1e-3, seed=seed)
    tests = [task(test, 1000 + number) for number, task in enumerate(TASKS)]
    validations = [task(validation, 2000 + number) for number, task in enumerate(TASKS)]
    for setting, training in FINE_TUNES.items():
        tuned = [
            train(base, task(train_data, 100 * seed + number), **training, seed=seed + 10 + number, frozen_head=True)
            for number, task in enumerate(TASKS)
        ]
        for label, (name, options, grid) in METHODS.items():
            candidates = {alpha: merge_models(name, base, tuned, alpha=alpha, **options) for alpha in grid}
            on_validation = compute_normalized_accuracy(tuned, candidates, validations)
            best = max(grid, key=lambda alpha: on_validation[alpha])  # the lambda is used within this iteration
            yield setting, label, best, compute_normalized_accuracy(tuned, {best: candidates[best]}, tests)[best]


def compute_normalized_accuracy(
    experts: Sequence[Weights], models: Mapping[float, Weights], parts: Sequence[Data]
) -> Mapping[float, float]:
    """Return each model's accuracy relative to each task's own fine-tune, averaged over tasks."""
    scores = [accuracy(weights, part) for weights, part in zip(experts, parts, strict=True)]
    return {
        alpha: fmean(accuracy(weights, part) / best for part, best in zip(parts, scores, strict=True))
        for alpha, weights in models.items()
    }


# -- fine-tunes of one task ---------------------------------------------------------------------------------------


def blurred(data: Data, seed: int) -> Data:
    return Data(avg_pool2d(data.images, 3, stride=1, padding=1), data.labels)


def shifted(data: Data, seed: int) -> Data:
    """Shift each image by three pixels in a random one of four directions."""
    shifts = [(3, 0), (-3, 0), (0, 3), (0, -3)]
    choices = torch.randint(4, (len(data.labels),), generator=torch.Generator().manual_seed(seed))
    moved = data.images.clone()
    for number, shift in enumerate(shifts):
        moved[choices == number] = data.images[choices == number].roll(shift, (2, 3))
    return Data(moved, data.labels)


def flat_contrast(data: Data, seed: int) -> Data:
    mean = data.images.mean((1, 2, 3), keepdim=True)
    return Data(mean + 0.3 * (data.images - mean), data.labels)


def occluded(data: Data, seed: int) -> Data:
    """Black out a square with a third of the image's side."""
    side = data.images.shape[-1]
    hole = side // 3
    corners = torch.randint(side - hole, (len(data.labels), 2), generator=torch.Generator().manual_seed(seed))
    rows, columns = torch.arange(side).view(1, side, 1), torch.arange(side).view(1, 1, side)
    inside = (rows >= corners[:, :1, None]) & (rows < corners[:, :1, None] + hole)
    inside = inside & (columns >= corners[:, 1:, None]) & (columns < corners[:, 1:, None] + hole)
    return Data(data.images.masked_fill(inside.unsqueeze(1), 0.0), data.labels)


def faintly_noisy(data: Data, seed: int) -> Data:
    return noisy(data, seed, 0.3)


CORRUPTIONS: Sequence[Callable[[Data, int], Data]] = (faintly_noisy, blurred, shifted, flat_contrast, occluded)
STOCK: Mapping[str, tuple[float, float]] = {
    "one fine-tune": (0.857, 0.632),
    "mean of 2": (0.862, 0.643),
    "stock of 2": (0.860, 0.666),
    "mean of 4": (0.863, 0.639),
    "stock of 4": (0.862, 0.651),
    "base": (0.836, 0.729),
}
"""Reference accuracy on clean and corrupted test data, after fine-tuning with lr 1e-3 for 6 epochs.

The reference's corruption strengths are unknown, so its corrupted values are not directly comparable.
"""


def corrupted(data: Data, seed: int) -> Data:
    """Apply a different corruption to each fifth of the samples."""
    parts = [Data(data.images[number::5], data.labels[number::5]) for number in range(len(CORRUPTIONS))]
    variants = [
        corrupt(part, seed + number) for number, (corrupt, part) in enumerate(zip(CORRUPTIONS, parts, strict=True))
    ]
    return Data(torch.cat([part.images for part in variants]), torch.cat([part.labels for part in variants]))


def one_task(seed: int, quick: bool) -> Mapping[str, tuple[float, float]]:
    """Return each method's accuracy on clean and on corrupted data."""
    train_set, test = load(Split.TRAIN), load(Split.TEST)
    half = BASE_SAMPLES if quick else 2 * BASE_SAMPLES
    base = train(get_state(model(seed)), corrupted(train_set.first(half), seed), epochs=BASE_EPOCHS, lr=1e-3, seed=seed)
    clean = Data(train_set.images[-BASE_SAMPLES:], train_set.labels[-BASE_SAMPLES:])
    tuned = [train(base, clean, epochs=6, lr=1e-3, seed=seed + 10 + number) for number in range(4)]
    models = {
        "one fine-tune": tuned[0],
        "mean of 2": merge_models("uniform", base, tuned[:2]),
        "stock of 2": merge_models("model_stock", base, tuned[:2]),
        "mean of 4": merge_models("uniform", base, tuned),
        "stock of 4": merge_models("model_stock", base, tuned),
        "base": base,
    }
    corrupted_tests = [corrupt(test, 5000 + number) for number, corrupt in enumerate(CORRUPTIONS)]
    return {
        name: (accuracy(weights, test), fmean(accuracy(weights, part) for part in corrupted_tests))
        for name, weights in models.items()
    }


def rows(quick: bool) -> tuple[list[dict[str, Any]], list[Target]]:
    """Return both tables with their reference values, which do not apply to the fallback dataset, digits."""
    make_deterministic(1)
    seeds = range(QUICK_SEEDS if quick else SEEDS)
    found, targets = [], []
    means: dict[tuple[str, str], float] = {}
    runs = [list(four_tasks(seed)) for seed in seeds]
    for number, (setting, label, _, _) in enumerate(runs[0]):
        values = [run[number][3] for run in runs]
        mean, (reference, deviation) = fmean(values), REFERENCE[setting, label]
        means[setting, label] = mean
        found.append(
            {
                "table": f"four tasks, {setting}",
                "method": label,
                "normalized accuracy": mean,
                "deviation": stdev(values) if len(values) > 1 else 0.0,
                "best α": ", ".join(f"{run[number][2]:g}" for run in runs),
                "reference": reference,
                "its deviation": "" if deviation is None else f"{deviation}",
            }
        )
        if deviation is not None and not quick:
            targets.append(make_agreement_target(f"{label}, {setting}", values, reference, deviation))
    for setting in FINE_TUNES:
        lead = means[setting, "Iso-C"] - means[setting, "task arithmetic"]
        targets.append(Target(f"Iso-C over task arithmetic, {setting}: lead", lead, 0.0, "higher"))
        gap = means[setting, "task arithmetic"] - means[setting, "TIES, density .2"]
        targets.append(Target(f"task arithmetic over TIES .2, {setting}: lead", gap, 0.0, "higher"))
    stock = [one_task(seed, quick) for seed in seeds]
    for name, (clean, robust) in STOCK.items():
        found.append(
            {
                "table": "Model Stock",
                "model": name,
                "clean": fmean(run[name][0] for run in stock),
                "corrupted": fmean(run[name][1] for run in stock),
                "reference, clean": clean,
                "reference, corrupted": robust,
            }
        )
    for count in (2, 4):
        gains = [run[f"stock of {count}"][1] - run[f"mean of {count}"][1] for run in stock]
        losses = [run[f"mean of {count}"][0] - run[f"stock of {count}"][0] for run in stock]
        targets.append(Target(f"Model Stock of {count}: gain on corrupted data", fmean(gains), 0.0, "higher"))
        targets.append(Target(f"Model Stock of {count}: loss on clean data", fmean(losses), 0.004, "lower"))
    return found, targets
