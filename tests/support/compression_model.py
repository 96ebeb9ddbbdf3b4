"""A trained MLP on the digits, for tests of compression methods in one process."""

from functools import cache

import torch

from ripieno.trainers import Context, Split, make_deterministic, run_kind
from ripieno.trainers.model_compression.method_registry import apply_pipeline, build_pipeline
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel, select_parameters
from tests.support.digits_task import Digits

MODEL = {"width": 64}
SAMPLES = 250
FIRST, LAST = "0.weight", "2.weight"


@cache
def train_digits():
    """Return the weights value."""
    make_deterministic(1)
    context = Context(Digits(), 0)
    model, batch = context.new_model(MODEL), context.batch(Split.TRAIN, torch.arange(1200))
    optimizer = torch.optim.Adam(model.module.parameters(), 0.02)
    for _ in range(60):
        optimizer.zero_grad()
        context.task.loss(model.module, batch).backward()
        optimizer.step()
    return model.weights()


def compress_digits(methods, samples=SAMPLES):
    """Return the `CompressibleModel` after these methods."""
    make_deterministic(1)
    context = Context(Digits(), 0)
    flat = context.model(MODEL)
    model = CompressibleModel(flat, train_digits(), select_parameters(flat.module, ["*"], []), samples, context)
    torch.manual_seed(0)
    apply_pipeline(build_pipeline(methods), model)
    return model


def run_operation(methods, task=None, model=MODEL, weights=None, **params):
    """Return the outputs and metrics of the "compress_model" operation."""
    shared = {"model": model, "layers": ["*"], "skip": [], "samples": SAMPLES, "task": "", **params}
    inputs = {"weights": weights or train_digits()}
    return run_kind("compress_model", inputs, {**shared, "methods": methods}, Context(task or Digits(), 0))


@torch.no_grad()
def measure_distortion(model):
    """Return the relative squared change of the outputs on validation data, which no method sees."""
    batch = Context(Digits(), 0).batch(Split.VALIDATION, torch.arange(200))
    expected = compress_digits({}).compute_outputs(batch)
    return float((model.compute_outputs(batch) - expected).square().sum() / expected.square().sum())
