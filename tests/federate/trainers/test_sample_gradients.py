"""DP-SGD's shared passes give the clipped sum of a plain loop, or give way to separate passes."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.jit._script import script as script_module  # torch 2.16 no longer exports it
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

from ripieno.trainers import Context, Task
from ripieno.trainers.errors import MetricsInvalid
from ripieno.trainers.tasks.metrics import IGNORE_INDEX, Weighted
from ripieno.trainers.training import sample_gradient_chunks
from tests.support import standin
from tests.support.private_sums import sum_plainly, sum_privately
from tests.trainers.zoo.model_case import CaseTask, ModelCase, classify, labeled, tokens

pytestmark = pytest.mark.slow

SAMPLES, LIMIT = torch.arange(24), 1.3


class Wired(nn.Module):
    def __init__(self, wiring) -> None:
        super().__init__()
        self.a, self.b, self.wiring = nn.Linear(4, 4), nn.Linear(4, 4), wiring
        self.unregistered = [self.a.weight]

    def forward(self, inputs):
        return self.wiring(self, inputs)


def wire(name, wiring=lambda m, x: m.b(m.a(x).relu_()), prepare=lambda m: None, **more):
    def make():
        prepare(model := Wired(wiring))
        return model

    return ModelCase(name, make, labeled(4), **more)


def embed(name, **options):
    return ModelCase(name, lambda: nn.Sequential(nn.Embedding(5, 2, **options), nn.Flatten()), tokens(3, 5))


def penalize(model, batch):
    return classify(model, batch) + sum(p.square().sum() for p in model.parameters() if p.requires_grad) / 9


def center(samples):
    inputs, targets = default_collate(samples)
    return {"x": inputs - inputs.mean(), "y": targets}


def repeat_some(samples):
    inputs, targets = default_collate(samples)
    return inputs[:, None].repeat(1, 1 + int(inputs[0, 0] > 0), 1), targets


def remember(model, inputs):
    model.hidden = model.a(inputs)
    return model.b(model.hidden)


MLP = wire("mlp")
SHARED = [
    MLP,
    wire("reused and unused", lambda m, x: m.a(m.a(x).tanh())),
    wire("tied", prepare=lambda m: setattr(m.b, "weight", m.a.weight)),
    wire("two names", prepare=lambda m: setattr(m, "b", m.a)),
    wire("frozen", prepare=lambda m: m.a.weight.requires_grad_(False)),
    wire("mixing layer", lambda m, x: m.b(m.a(x) + m.a(x).mean(0))),
    wire("modified input", lambda m, x: m.a(x.mul_(2))),
    wire("penalty", loss=penalize),
    wire("mixing collate", collate=center, loss=lambda m, batch: classify(m, (batch["x"], batch["y"]))),
    wire("ragged", lambda m, x: m.a(x).sum(1), collate=repeat_some),
    embed("padding", padding_idx=1),
    ModelCase("cnn", lambda: nn.Sequential(nn.Conv2d(1, 4, 3), nn.GroupNorm(2, 4), nn.Flatten()), labeled(1, 4, 4)),
    ModelCase("wide", lambda: nn.Sequential(nn.Linear(200, 100), nn.Flatten()), labeled(2, 200)),
]
SEPARATE = [
    wire("branch", lambda m, x: m.a(x) if x.sum() > 0 else m.b(x)),
    wire("outside reference", lambda m, x: m.a(x) @ m.unregistered[0]),
    wire("gradient hook", prepare=lambda m: m.a.weight.register_hook(torch.triu)),
    wire("stored activation", remember),
    wire("python draws", lambda m, x: m.a(x) + 0 * random.random()),
    wire("checkpoint", lambda m, x: checkpoint(m.b, m.a(x), use_reentrant=True)),
    wire("recomputation", lambda m, x: checkpoint(m.b, m.a(x), use_reentrant=False)),
    wire("nested transform", lambda m, x: torch.func.grad(lambda y: m.a(y).tanh().sum())(x)),
    wire("differs under vmap", lambda m, x: m.a(x) * (1 + isinstance(m.a.weight, nn.Parameter))),
    wire("text", collate=lambda rows: (default_collate(rows), "a"), loss=lambda m, batch: classify(m, batch[0])),
    embed("frequency", scale_grad_by_freq=True),
]


def count_passes(context):
    passes = []
    with context.model({}).module.register_forward_pre_hook(lambda *_: passes.append(1)):
        sum_privately(context, SAMPLES, LIMIT)
    return len(passes)


def require_plain_sum(context, counted=SAMPLES):
    found, expected = sum_privately(context, SAMPLES, LIMIT), sum_plainly(context, counted, LIMIT)
    assert (found[0] - expected[0]).norm() <= 1e-5 * expected[0].norm()
    assert found[1:] == pytest.approx(expected[1:], rel=1e-5)


@pytest.mark.parametrize("case", SHARED + SEPARATE, ids=str)
def test_the_clipped_sum_equals_a_plain_loops(case):
    context = Context(CaseTask(case), 0)
    before = context.model({}).weights()
    require_plain_sum(context)
    assert count_passes(context) == (len(SAMPLES) if case in SEPARATE else 2 if case.name == "ragged" else 1)
    torch.testing.assert_close(context.model({}).weights(), before)


def test_a_scripted_model_gives_the_same_sum_and_keeps_its_parameters():
    case = replace(MLP, make=lambda: script_module(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 3))))
    require_plain_sum(context := Context(CaseTask(case), 0))
    torch.testing.assert_close(context.model({}).weights(), context.new_model({}).weights())


@pytest.mark.parametrize(("budget", "passes"), [(2_000_000, 2), (500_000, 24)])
def test_chunks_fit_the_memory_budget(monkeypatch, budget, passes):
    monkeypatch.setattr(sample_gradient_chunks, "CPU_CHUNK_BYTES", budget)
    context = Context(CaseTask(SHARED[-1]), 0)  # a gradient has 80 kB
    require_plain_sum(context)
    assert count_passes(context) == passes


def test_each_sample_has_its_own_dropout_mask():
    case = ModelCase(
        "dropout",
        lambda: nn.Sequential(nn.Dropout(0.5), nn.Linear(500, 1, bias=False)),
        lambda _: [torch.ones(24, 500)],
        lambda model, batch: model(batch[0]).sum() / 2,
    )
    context = Context(CaseTask(case), 0)
    kept = sum_privately(context, SAMPLES, 1e6)[0]
    assert (float(kept.mean()), float(kept.var())) == pytest.approx((12, 6), rel=0.2)  # binomial
    assert count_passes(context) == 1


class DefaultLoss(CaseTask):
    loss = Task.loss


def spoil_last(case, value, target):
    inputs, targets = case.data(torch.Generator().manual_seed(0))
    inputs[-1], targets[-1] = value, target
    return DefaultLoss(replace(case, data=lambda _: (inputs, targets)))


@pytest.mark.parametrize("case", [MLP, SEPARATE[0]], ids=str)
def test_a_non_finite_gradient_shows_unless_its_weight_is_zero(case):
    require_plain_sum(Context(spoil_last(case, torch.nan, IGNORE_INDEX), 0), SAMPLES[:-1])
    assert sum_privately(Context(spoil_last(case, torch.nan, 0), 0), SAMPLES, LIMIT)[0].isnan().any()


def test_invalid_tokens_and_weights_are_errors():
    with pytest.raises(IndexError):
        sum_privately(Context(spoil_last(embed(""), -1, 0), 0), SAMPLES, LIMIT)
    negative = wire("", loss=lambda model, batch: Weighted(classify(model, batch), batch[1].sum() - 1))
    with pytest.raises(MetricsInvalid):
        sum_privately(Context(CaseTask(negative), 0), SAMPLES, LIMIT)


def test_tensors_that_the_model_collects_stay_usable():
    case = wire("", lambda m, x: m.seen.append(x) or m.a(x), lambda m: setattr(m, "seen", []))
    require_plain_sum(context := Context(CaseTask(case), 0))
    assert len(torch.cat(context.model({}).module.seen).unique(dim=0)) == len(SAMPLES)


def test_an_empty_batch_has_a_sum_of_zero():
    total, loss, clipped = sum_privately(Context(CaseTask(MLP), 0), SAMPLES[:0], LIMIT)
    assert (total.count_nonzero(), loss, clipped) == (0, 0, 0)


@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_mixed_precision_only_rounds(precision):
    context = Context(CaseTask(SHARED[1]), 0)
    found, expected = sum_privately(context, SAMPLES, LIMIT, precision)[0], sum_plainly(context, SAMPLES, LIMIT)[0]
    assert 1e-5 < (found - expected).norm() / expected.norm() < 0.03
    assert count_passes(context) < len(SAMPLES)


@pytest.mark.soak
@pytest.mark.standin
def test_a_step_waits_for_the_device_at_most_twice():
    for case, passes in ((MLP, 1), (wire("", remember), len(SAMPLES))):
        task = spoil_last(case, torch.nan, IGNORE_INDEX)
        context = Context(task, 0, standin.get_device())
        sum_privately(context, SAMPLES, LIMIT)
        with standin.measure() as usage:
            total = sum_privately(context, SAMPLES, LIMIT)[0]
        assert usage.syncs <= 2
        assert count_passes(context) == passes
        torch.testing.assert_close(total.cpu(), sum_plainly(Context(task, 0), SAMPLES[:-1], LIMIT)[0])
