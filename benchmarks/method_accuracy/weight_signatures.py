"""Robust weight signatures on MLPs: the effect of a patch for noisy images on clean and noisy accuracy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import Target
from benchmarks.method_accuracy.merging import (
    BASE_EPOCHS,
    BASE_SAMPLES,
    QUICK_SEEDS,
    SEEDS,
    Data,
    Weights,
    accuracy,
    get_state,
    load,
    model,
    noisy,
    train,
)
from ripieno.trainers import Split, make_deterministic
from ripieno.trainers.merging import InMemory, Kept, Plan, get_method, merge, open_source
from ripieno.trainers.merging.io.robust_weight_signature_writer import write_signature

NOISE = 0.4
REFERENCE: Mapping[str, tuple[float, float]] = {
    "the model": (0.851, 0.552),
    "fine-tuned with noise": (0.838, 0.779),
    "patched": (0.841, 0.771),
    "patched by half": (0.850, 0.704),
    "another model": (0.852, 0.478),
    "another one, patched": (0.814, 0.604),
}
"""Reference accuracy on clean and noisy test images. The other model has the same initialization but other data."""


def rows(quick: bool) -> tuple[list[dict[str, Any]], list[Target]]:
    """Return the rows with their reference values, which do not apply to the fallback dataset, digits."""
    make_deterministic(1)
    found = [dict(_measure(seed)) for seed in range(QUICK_SEEDS if quick else SEEDS)]
    means = {name: tuple(fmean(run[name][column] for run in found) for column in (0, 1)) for name in REFERENCE}
    table = [
        {
            "model": name,
            "clean": clean,
            "noisy": robust,
            "reference, clean": REFERENCE[name][0],
            "reference, noisy": REFERENCE[name][1],
        }
        for name, (clean, robust) in means.items()
    ]
    gain, loss = means["patched"][1] - means["the model"][1], means["the model"][0] - means["patched"][0]
    targets = [
        Target("a patched model: gain on noisy images", gain, 0.1, "higher"),
        Target("a patched model: loss on clean images", loss, 0.02, "lower"),
    ]
    return table, targets


def _measure(seed: int) -> Iterator[tuple[str, tuple[float, float]]]:
    train_set, test = load(Split.TRAIN), load(Split.TEST)
    images = train_set.first(BASE_SAMPLES)
    others = Data(train_set.images[-BASE_SAMPLES:], train_set.labels[-BASE_SAMPLES:])
    start = get_state(model(seed))
    clean = train(start, images, epochs=BASE_EPOCHS, lr=1e-3, seed=seed)
    robust = train(clean, noisy(images, seed, NOISE), epochs=3, lr=1e-3, seed=seed + 10)
    other = train(start, others, epochs=BASE_EPOCHS, lr=1e-3, seed=seed + 20)
    with TemporaryDirectory() as folder:
        patch = Path(folder)
        write_signature(InMemory("robust", robust), InMemory("clean", clean), patch)
        models = {
            "the model": clean,
            "fine-tuned with noise": robust,
            "patched": _apply_patch(clean, patch, 1.0),
            "patched by half": _apply_patch(clean, patch, 0.5),
            "another model": other,
            "another one, patched": _apply_patch(other, patch, 1.0),
        }
    for name, weights in models.items():
        yield name, (accuracy(weights, test), accuracy(weights, noisy(test, 5000, NOISE)))


def _apply_patch(weights: Weights, patch: Path, alpha: float) -> Weights:
    method, kept, base = get_method("task_arithmetic"), Kept(), InMemory("model", weights)
    merge(Plan(method, method.options({"alpha": alpha}), (open_source("patch", patch, base),), base), kept)
    return kept.tensors
