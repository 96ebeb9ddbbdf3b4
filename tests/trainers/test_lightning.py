"""LightningTask against Lightning's Trainer."""

from __future__ import annotations

import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, WeightedRandomSampler, random_split

import ripieno
from ripieno import Split
from ripieno.data import digits
from ripieno.lightning import LightningTask
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import Context
from ripieno.trainers.model_execution_options import ComputeOptions
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


RUN: dict[str, Any] = {
    "train": {"workers": 2, "batch_size": 50, "epochs": 1, "optimizer": {"name": "sgd", "lr": 0.1}},
    "tracking": {"enabled": False},
}
QUIET: Any = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)


@pytest.mark.parametrize("wrapped", ["FromLightning", "FromFunctions"])
def test_weights_and_metrics_equal_those_of_an_equivalent_plain_task(tmp_path: Path, wrapped: str) -> None:
    outcomes = [
        start(
            check({**RUN, "task": f"tests.support.lightning_tasks:{task}", "state": str(tmp_path)}),
            open_pool=open_inline_pool,
        )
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

    from tests.support.lightning_tasks import AllLoggingStyles, SampledData

    train = {**RUN["train"], "workers": 1, "batch_size": 200, "epochs": 3, "model": {"width": 8}}
    spec = {**RUN, "task": "tests.support.lightning_tasks:Sampled", "state": str(tmp_path), "train": train}
    outcome = start(check({**spec, "evaluation_batch_size": 70}), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert replay(outcome.folder).same

    torch.manual_seed(0)
    module, data = AllLoggingStyles(8), SampledData()
    trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", num_sanity_val_steps=0, **QUIET)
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


def make_buffer_module() -> torch.nn.Module:
    module = torch.nn.Module()
    module.register_buffer("total", torch.zeros(()))
    return module


def make_metrics_dict() -> dict[str, Any]:
    import torchmetrics

    return {"mean": torchmetrics.MeanMetric()}


@pytest.mark.parametrize(
    ("make", "update"),
    [
        (lambda: 0, lambda module: setattr(module, "_state", module._state + 1)),
        (lambda: np.zeros(3), lambda module: np.add.at(module._state, 1, 1)),
        (lambda: [0, 0], lambda module: module._state.__setitem__(1, 1)),
        (lambda: [[], []], lambda module: module._state[0].append(1)),
        (set, lambda module: module._state.add(1)),
        (lambda: SimpleNamespace(total=0), lambda module: setattr(module._state, "total", 1)),
        (make_buffer_module, lambda module: module._state.total.add_(1)),
        (make_metrics_dict, lambda module: module._state["mean"].update(1.0)),
    ],
)
def test_state_that_the_epoch_end_hook_would_miss_is_refused(make: Any, update: Any) -> None:
    def report(self: Any) -> Any:
        return self._state

    def on_validation_epoch_end(self: Any) -> None:
        self.report()

    hooks = {"report": report, "on_validation_epoch_end": on_validation_epoch_end}
    task = make_task(validation_step=lambda self, batch: update(self), **hooks)
    model = task.model()
    model._state = make()
    with pytest.raises(ValueError, match=r"self\._state"):
        task.metrics(model, (torch.ones(2, 64), None))


@pytest.mark.parametrize("name", ["validation_epoch_end", "training_step_end"])
def test_a_hook_of_lightning_1_is_refused(name: str) -> None:
    methods: Any = {name: lambda self, outputs: None}
    with pytest.raises(ValueError, match=name):
        make_task(**methods).model()


@pytest.mark.filterwarnings("ignore")
def test_a_frozen_backbone_and_repeated_logs_equal_those_of_the_trainer(tmp_path: Path, caplog: Any) -> None:
    import lightning

    from tests.support.lightning_tasks import FrozenBackbone, StagedData

    train = {**RUN["train"], "workers": 1, "batch_size": 200, "epochs": 2}
    spec = {**RUN, "task": "tests.support.lightning_tasks:Transfer", "state": str(tmp_path), "train": train}
    outcome = start(check({**spec, "evaluation_batch_size": 70}), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert "layers.3.0.weight" in caplog.text  # trainable, but in eval mode
    assert "layers.2." not in caplog.text

    torch.manual_seed(0)
    module, data = FrozenBackbone(), StagedData()
    trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", num_sanity_val_steps=0, **QUIET)
    trainer.fit(module, data)
    torch.testing.assert_close(ripieno.load(outcome.run, state=tmp_path).state_dict(), module.state_dict())
    (tested,) = trainer.test(module, data, verbose=False)
    assert {name: outcome.metrics[name] for name in tested} == pytest.approx(tested, rel=1e-4)

    with pytest.raises(SpecInvalid, match=r"train\.model\.bias"):
        check({**spec, "train": {**train, "model": {"bias": "no"}}})


def test_a_module_built_in_eval_mode_keeps_mixed_precision():
    task = make_task(
        configure_model=lambda self: self.eval(),
        training_step=lambda self, batch: self(batch[0]).sum() * self.training,
    )
    task._compute = ComputeOptions(precision="bfloat16")
    context = Context(task, 0)
    step = TrainingStep(context.model({}), TrainOptions(), context)
    step.model.module.train()
    losses = [step._forward(torch.arange(2))[0] for _ in range(2)]
    assert [(loss.item(), loss.dtype) for loss in losses] == [(0, torch.bfloat16)] * 2


def optimize_head(self):
    return {"optimizer": torch.optim.SGD(self.layers[3].parameters())}


def schedule_head(self):
    optimizer = torch.optim.SGD(self.layers[3].parameters())
    return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, self.trainer.estimated_stepping_batches)]


@pytest.mark.parametrize(
    ("configure", "ignore", "frozen", "omits"),
    [
        (optimize_head, (), [], True),
        (schedule_head, (), [], True),
        (optimize_head, (), ["layers.1.*"], True),
        (optimize_head, ("configure_optimizers",), [], False),
        (lambda self: torch.optim.SGD(self.parameters()), (), [], False),
        (lambda self: None, (), [], False),
    ],
)
def test_parameters_that_configure_optimizers_leaves_out_are_frozen(
    tmp_path, monkeypatch, configure, ignore, frozen, omits
):
    from tests.support.lightning_tasks import FromLightning, LitDigits

    monkeypatch.setattr(LitDigits, "configure_optimizers", configure)
    monkeypatch.setattr(FromLightning, "ignore", ignore)
    task = "tests.support.lightning_tasks:FromLightning"
    spec = check({**RUN, "task": task, "state": str(tmp_path), "train": {**RUN["train"], "frozen": frozen}})
    layout = Context(FromLightning(), 0).model(spec.train.build_arguments).layout
    assert set(layout.frozen) == ({"layers.1.weight", "layers.1.bias"} if omits else set())


def test_a_hook_of_lightning_1_that_the_module_calls_itself_is_accepted():
    def validation_step(self, batch):
        self.validation_step_end(2.0)

    task = make_task(validation_step=validation_step, validation_step_end=lambda self, loss: self.log("val_loss", loss))
    assert task.metrics(task.model(), (torch.ones(2, 64), None)) == {"loss": 2.0}


def test_state_that_the_epoch_end_hook_only_reads_is_accepted():
    def validation_step(self, batch):
        self._logger.debug("a batch")
        self._outputs.append(self.criterion(self(batch[0]), batch[1]) * self.hparams.lr * self.names["a"])

    def on_validation_epoch_end(self):
        self._logger.debug("%s %s %s", self.criterion, self.hparams, self.names)
        self.log("val_batches", float(len(self._outputs)))
        self._outputs = []

    task = make_task(validation_step=validation_step, on_validation_epoch_end=on_validation_epoch_end)
    model = task.model()
    model._outputs, model.criterion, model.names = [], torch.nn.CrossEntropyLoss(), {"a": 1}
    model._logger = logging.Logger("net")
    assert task.metrics(model, (torch.ones(2, 64), torch.zeros(2, dtype=torch.int64)))


def test_two_values_under_one_reported_name_are_refused() -> None:
    batch = (torch.ones(2, 64), None)
    task = make_task(validation_step=lambda self, batch: self.log_dict({"val_loss": 1.0, "val/loss": 1.0}))
    assert task.metrics(task.model(), batch) == {"loss": 1.0}
    task = make_task(validation_step=lambda self, batch: self.log_dict({"val_loss": 1.0, "loss": 2.0}))
    with pytest.raises(ValueError, match="'val_loss' and 'loss'"):
        task.metrics(task.model(), batch)


def test_a_random_split_is_disjoint_and_does_not_depend_on_what_is_built_first() -> None:
    from tests.support.lightning_tasks import DigitsData

    def setup(self: Any, stage: str) -> None:
        self.stage, self.parts = stage, dict(zip(Split, random_split(range(30), [10] * 3), strict=True))  # type: ignore[arg-type]

    found = []
    for model_first in (False, True):
        task = make_task(setup=lambda self, stage: None)
        task.data_module = type("Data", (DigitsData,), {"setup": setup})
        with seed_rngs(0, torch.device("cpu")):
            task.model() if model_first else task.data(Split.TRAIN)
        found.append([index for split in Split for index in task.data(split).indices])
    assert found[0] == found[1]
    assert sorted(found[0]) == list(range(30))
