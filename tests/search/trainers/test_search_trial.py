"""Trial segments give the same bits wherever they are cut; divergence is a result."""

from __future__ import annotations

from math import isfinite
from typing import Any

import pytest
import torch
from torch import nn

from ripieno.testing.example_tasks import ADAMW, ARCHITECTURES, SGD, Digits
from ripieno.trainers import Context, Split, Tensors, decode, encode, fingerprint, run_kind
from ripieno.trainers.errors import OptimizerInvalid, WeightsMismatch
from ripieno.trainers.operations.search.trial_training import count_steps
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.training.epoch_batches import get_block, make_permutation
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

OPTIMIZERS = (SGD, ADAMW, {"name": "asgd", "lr": 0.01})
CUTS = (0.1, 1.0, 1.37)
CUT = [
    (architecture, optimizer, CUTS[(number + other) % 3])
    for number, architecture in enumerate(sorted(ARCHITECTURES))
    for other, optimizer in enumerate(OPTIMIZERS)
]
"""Architecture, optimizer and the epoch at which a trial is cut. Each pair appears once."""


def segment(
    start: float,
    end: float,
    before: dict[str, Tensors] | None = None,
    context: Context | None = None,
    work_id: int = 1,
    **changed: Any,
) -> tuple[dict[str, Tensors], dict[str, float]]:
    params = {
        "number": 4,
        "start": start,
        "end": end,
        "batch_size": 64,
        "optimizer": SGD,
        "clip_norm": None,
        "validation": 0,
        "model": {"architecture": "mlp"},
        **changed,
    }
    context = context or Context(Digits(), seed=3)
    outputs, metrics = run_kind("trial", before or {}, params, context.for_work(work_id))
    return dict(outputs), dict(metrics)


def bits(outputs: dict[str, Tensors]) -> dict[str, str]:
    return {name: fingerprint(value) for name, value in outputs.items()}


def test_the_last_segment_outputs_weights_without_optimizer_state() -> None:
    (whole, _), (last, _) = segment(0.0, 0.5), segment(0.0, 0.5, last=True)
    assert bits(last) == {"weights": bits(whole)["weights"]}


@pytest.mark.parametrize(("architecture", "optimizer", "cut"), CUT, ids=str)
@pytest.mark.slow
def test_two_segments_give_the_bits_of_one(architecture: str, optimizer: dict[str, Any], cut: float) -> None:
    settings = {"model": {"architecture": architecture}, "optimizer": optimizer, "clip_norm": 0.5, "batch_size": 130}
    whole, whole_metrics = segment(0, 2, **settings)
    first, _ = segment(0, cut, **settings)
    carried = {name: decode(b"".join(encode(value))) for name, value in first.items()}
    second, metrics = segment(cut, 2, carried, work_id=99, **settings)
    assert bits(second) == bits(whole)
    assert {n: v for n, v in metrics.items() if n.startswith("validation")} == {
        n: v for n, v in whole_metrics.items() if n.startswith("validation")
    }
    assert bits(first) == bits(carried)  # inputs are not modified


def test_a_segment_is_an_ordinary_loop_over_the_trials_own_order() -> None:
    outputs, metrics = segment(0, 1, clip_norm=1.0)
    seed = derive_seed(3, "trial", 4)
    with seed_rngs(3, torch.device("cpu")):  # the run's own: its trials share their first weights
        module = ARCHITECTURES["mlp"]()
    optimizer = torch.optim.SGD(module.parameters(), lr=SGD["lr"], momentum=SGD["momentum"])
    images = Digits().data(Split.TRAIN)
    losses = []
    for block in range(21):
        indices = get_block(make_permutation(1300, seed, 0), block, 64)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(module(images.batch_of(indices)[0]), images.batch_of(indices)[1])
        loss.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item() * len(indices))
    flat = torch.cat([parameter.detach().reshape(-1) for parameter in module.parameters()])
    assert torch.equal(outputs["weights"][PARAMETERS], flat)
    assert metrics["train_loss"] == sum(losses) / 1300
    assert metrics["samples"] == 1300


def test_trials_share_initial_weights_and_confirmation_runs_do_not() -> None:
    nearly_nothing = {"optimizer": {"name": "sgd", "lr": 1e-30}}
    firsts = [
        segment(0, 0.1, number=number, first=first, **nearly_nothing)[0]["weights"][PARAMETERS]
        for number, first in [(0, 0), (1, 0), (2, 1), (3, 2)]
    ]
    assert torch.equal(firsts[0], firsts[1])
    assert not any(torch.equal(one, other) for one, other in [(firsts[0], firsts[2]), (firsts[2], firsts[3])])


def test_a_trial_gives_the_same_bits_in_any_process_and_after_any_work() -> None:
    warm = Context(Digits(), seed=3)
    segment(0, 0.3, context=warm, number=9, model={"architecture": "cnn"})
    segment(0, 0.3, context=warm, number=8)
    assert bits(segment(0, 0.5, context=warm, work_id=7)[0]) == bits(segment(0, 0.5)[0])


def test_other_trial_numbers_give_other_initial_weights_and_data_orders() -> None:
    assert bits(segment(0, 0.1, number=1)[0]) != bits(segment(0, 0.1, number=2)[0])


def test_the_settings_reach_the_training() -> None:
    plain = bits(segment(0, 0.2)[0])["weights"]
    for changed in (
        {"optimizer": {**SGD, "lr": 0.06}},
        {"batch_size": 32},
        {"clip_norm": 0.01},
        {"model": {"architecture": "cnn"}},
    ):
        assert bits(segment(0, 0.2, **changed)[0])["weights"] != plain


def test_validation_may_be_on_the_first_samples_only() -> None:
    _, whole = segment(0, 0.2)
    _, part = segment(0, 0.2, validation=50)
    assert set(whole) == {"diverged", "samples", "train_loss", "validation_accuracy", "validation_loss"}
    assert (part["validation_accuracy"] * 50) % 1 == pytest.approx(0, abs=1e-9)
    assert part["validation_loss"] != whole["validation_loss"]
    assert segment(0, 0.2, validation=10_000)[1] == whole


@pytest.mark.parametrize(("metric", "mode", "better"), [("accuracy", "max", -0.01), ("loss", "min", 0.01)])
def test_an_outperformed_trial_reports_its_score_and_outputs_no_weights(metric: str, mode: str, better: float) -> None:
    outputs, metrics = segment(0, 0.5, metric=metric)
    value = metrics[f"validation_{metric}"]
    for least in (value, value + better):
        kept, same = segment(0, 0.5, metric=metric, mode=mode, least=least)
        assert (bits(kept), same) == (bits(outputs), metrics)
    assert segment(0, 0.5, metric=metric, mode=mode, least=value - better) == ({}, {**metrics, "beaten": 1})


def test_a_trial_that_diverges_is_a_result_without_a_checkpoint() -> None:
    outputs, metrics = segment(0, 3, optimizer={"name": "sgd", "lr": 1e12}, costs=["flops"])
    assert outputs == {}
    assert set(metrics) == {"diverged", "samples"}
    assert metrics["diverged"] == 1
    assert 0 < metrics["samples"] < 3 * 1300
    again, _ = segment(0, 0.1)  # the process is unaffected
    assert again


def test_out_of_memory_is_reported_as_a_result() -> None:
    class Huge(Digits):
        def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
            raise torch.OutOfMemoryError("CUDA out of memory")

    assert segment(0, 1, context=Context(Huge(), seed=3)) == ({}, {"out_of_memory": 1})


def test_divergence_in_the_last_step_is_detected_by_validation() -> None:
    outputs, metrics = segment(0, 1 / 21, optimizer={"name": "sgd", "lr": 3e38}, metric="loss")
    assert outputs == {}
    assert metrics.keys() == {"diverged", "samples", "validation_loss"}
    assert metrics["diverged"] == 1
    assert not isfinite(metrics["validation_loss"])


def test_steps_are_counted_from_budgets_with_a_guard_for_rounding() -> None:
    assert count_steps(0, 21) == 0
    assert count_steps(1 / 3, 21) == 7
    assert count_steps(0.1 * 3, 10) == 3  # 0.30000000000000004
    assert count_steps(0.01, 21) == 1
    assert [count_steps(epochs, 21) for epochs in (1, 2.0, 2.5)] == [21, 42, 53]


def test_weights_of_another_model_and_unknown_options_are_refused() -> None:
    other, _ = segment(0, 0.1, model={"architecture": "cnn"})
    with pytest.raises(WeightsMismatch):
        segment(0.1, 0.2, other)
    with pytest.raises(OptimizerInvalid, match="momentun"):
        segment(0, 0.1, optimizer={"name": "sgd", "lr": 0.1, "momentun": 0.9})
