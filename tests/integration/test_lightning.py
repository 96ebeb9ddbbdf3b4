"""LightningTask against Lightning's Trainer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, WeightedRandomSampler

import ripieno
from ripieno import Split
from ripieno.data import digits
from ripieno.lightning import LightningTask
from ripieno.orchestrator.preflight import check
from ripieno.orchestrator.replay.weight_verification import replay
from ripieno.orchestrator.running.lifecycle import start
from ripieno.trainers import Context
from tests.support.digits_runs import inline

RUN: dict[str, Any] = {
    "train": {"workers": 2, "batch_size": 50, "epochs": 1, "optimizer": {"name": "sgd", "lr": 0.1}},
    "tracking": {"enabled": False},
}


@pytest.mark.parametrize("wrapped", ["FromLightning", "FromFunctions"])
def test_weights_and_figures_are_those_of_a_task_written_by_hand(tmp_path: Path, wrapped: str) -> None:
    outcomes = [
        start(check({**RUN, "task": f"tests.support.lightning_tasks:{task}", "state": str(tmp_path)}), open_pool=inline)
        for task in (wrapped, "ByHand")
    ]
    ours, by_hand = outcomes
    assert ours.outcome == "done", ours.reason
    assert ours.weights_sha256 == by_hand.weights_sha256 != ""
    assert ours.metrics == pytest.approx(by_hand.metrics)
    assert replay(ours.folder).same


@pytest.mark.filterwarnings("ignore")
def test_weights_and_metrics_equal_those_of_the_trainer(tmp_path: Path) -> None:
    import lightning

    from tests.support.lightning_tasks import Elaborate, SampledData

    train = {**RUN["train"], "workers": 1, "batch_size": 200, "epochs": 3, "model": {"width": 8}}
    spec = {**RUN, "task": "tests.support.lightning_tasks:Sampled", "state": str(tmp_path), "train": train}
    outcome = start(check({**spec, "evaluation_batch_size": 70}), open_pool=inline)
    assert outcome.outcome == "done", outcome.reason
    assert replay(outcome.folder).same

    torch.manual_seed(0)
    module, data = Elaborate(8), SampledData()
    quiet: Any = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", num_sanity_val_steps=0, **quiet)
    trainer.fit(module, data)
    torch.testing.assert_close(ripieno.load(outcome.run, state=tmp_path).state_dict(), module.state_dict())
    (validated,), (tested,) = trainer.validate(module, data, verbose=False), trainer.test(module, data, verbose=False)
    expected = {**{f"validation_{name[4:]}": value for name, value in validated.items()}, **tested}
    ours = {name: value for name, value in outcome.metrics.items() if name.startswith(("validation_", "test_"))}
    assert ours == pytest.approx(expected, rel=1e-4)


def make_task(sampler: Any = None, ignore: tuple[str, ...] = (), **methods: Any) -> Any:
    from tests.support.lightning_tasks import DigitsData, LitDigits

    loader = {"train_dataloader": lambda self: DataLoader(digits(Split.TRAIN), sampler=sampler)}
    classes = {"module": type("Net", (LitDigits,), methods), "data_module": type("Data", (DigitsData,), loader)}
    return type("Made", (LightningTask,), {**classes, "ignore": ignore})()


def test_a_weighted_sampler_draws_the_same_epoch() -> None:
    weights = (torch.arange(len(digits(Split.TRAIN))) % 3).tolist()
    sampler = WeightedRandomSampler(weights, len(weights))
    order = Context(make_task(sampler), seed=0).shuffled(Split.TRAIN, torch.arange(len(weights)), seed=5)
    torch.manual_seed(5)
    assert order.tolist() == list(sampler)


@pytest.mark.parametrize("sampler", [WeightedRandomSampler([1.0] * 9, 5), RandomSampler(range(9), num_samples=5), {1}])
def test_other_samplers_are_refused_by_name(sampler: Any) -> None:
    with pytest.raises(ValueError, match=rf"train_dataloader\(\) uses a {type(sampler).__name__}"):
        make_task(sampler).data(Split.TRAIN)


def test_every_ignored_hook_and_trainer_attribute_is_named() -> None:
    def training_step(self: Any, batch: Any, number: int) -> Any:
        return self(batch[0]).sum() * self.current_epoch + number

    def describe(self: Any) -> Any:
        return self.trainer.max_epochs, self.trainer.training

    methods: Any = {"training_step": training_step, "describe": describe, "on_train_batch_start": lambda *_: None}
    names = ["current_epoch", "batch_idx", "max_epochs", "on_train_batch_start"]
    with pytest.raises(ValueError, match="ignore") as refused:
        make_task(**methods).model()
    assert str(names) in str(refused.value)
    task = make_task(ignore=tuple(names), **methods)
    assert task.loss(task.model(), (torch.ones(2, 64), None)) == 0


def test_a_counter_that_would_be_lost_is_refused() -> None:
    def validation_step(self: Any, batch: Any) -> None:
        self.seen += len(batch[0])

    task = make_task(seen=0, validation_step=validation_step, on_validation_epoch_end=lambda self: None)
    with pytest.raises(ValueError, match=r"self\.seen"):
        task.metrics(task.model(), (torch.ones(2, 64), None))
