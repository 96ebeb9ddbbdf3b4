"""Validation and preflight checks of `train`."""

from __future__ import annotations

import json
import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from tests.support.message_assertions import Mentions

GOOD = {
    "task": "tests.support.digits_task:Digits",
    "train": {"workers": 4, "optimizer": {"name": "sgd", "lr": 0.1}},
}


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        (["late=interrupt"], "train.late … interrupt … micro_batch_size"),
        (
            ["late=interrupt", "micro_batch_size=16", "quorum=rate"],
            "train.quorum … rate … `train.late: interrupt`",
        ),
        (
            ["late=interrupt", "local_steps=4", "quorum=dbw"],
            "full, static: {k … dynamic, adasync … bell",
        ),
        (
            ["quorum=bell"],
            "full, static: {k … dynamic, dbw, rate … adasync",
        ),
        (["micro_batch_size=128"], "train.micro_batch_size … 128 … train.batch_size (64"),
        (["outer_optimizer={name: sgd, lr: 0.7}"], "train.local_steps … 1 … train.local_steps > 1"),
        (["local_steps=4", "learning_rate_rule=knee"], "train.learning_rate_rule … knee … constant"),
        (
            ["local_steps=4", "quorum=dynamic", "optimizer={name: adamw, lr: 0.001}"],
            "adamw … full, static",
        ),
        (
            ["early_stopping={metric: accuracy}", "checkpoints={best: {metric: loss, mode: min}}"],
            "train.checkpoints.best … loss … train.early_stopping",
        ),
        (
            ["optimizer.groups=[{match: '0.*', frozen: true}]"],
            "frozen … optimizer … train.frozen: ['0.*'",
        ),
        (["learning_rate_schedule={name: CosineLR}"], "'CosineLR': torch.optim.lr_scheduler … schedule"),
        (["learning_rate_schedule={name: StepLR, step: 3}"], "train.learning_rate_schedule … 'step' … 'step_size'"),
        (["early_stopping={metric: f1}"], "train.early_stopping.metric … f1 … Digits.metrics()"),
        (
            ["gradients_per_round=8", "quorum=dynamic", "exchange=central"],
            "train.quorum … train.gradients_per_round … train.exchange",
        ),
        (["gradients_per_round=8", "quorum={static: {k: 9}}"], "9 … train.gradients_per_round … 8"),
        (["gradients_per_round=8", "local_steps=4"], "train.gradients_per_round … optimizer … local_steps"),
        (["gradients_per_round=8", "compression=int8"], "train.compression … int8 … train.gradients_per_round"),
        (["gradients_per_round=3"], "train.workers … 4 … 3"),
        (["gradients_per_round=8", "elastic_batch={max: 512}"], "train.elastic_batch.max … 512 … 512"),
        (
            ["elastic_batch={max: 512}", "quorum={static: {k: 2}}"],
            "train.quorum … static … train.elastic_batch",
        ),
        (
            ["elastic_batch={max: 512}", "learning_rate_rule=proportional"],
            "train.learning_rate_rule … proportional … train.elastic_batch",
        ),
        (["registered_as=a/b"], "train.registered_as … 'a/b' … /"),
        (["registered_as=the 'best'"], "train.registered_as … 'best' … /"),
        (["registered_as=.@best"], "train.registered_as … '.@best' … /"),
        (["registered_as=clothes@v3"], "train.registered_as … 'clothes@v3' … v1"),
        (["average=swa"], "'swa' … ema, lawa"),
        (
            ["trainer=fsdp", "workers=1", "optimizer={name: muon, lr: 0.1}"],
            "train.optimizer.name … fsdp … adam",
        ),
        (["trainer=fsdp", "learning_rate_rule=knee"], "train.learning_rate_rule … knee … fsdp"),
        (["trainer=fsdp", "late=interrupt", "micro_batch_size=8"], "train.late … interrupt … fsdp"),
        (["overlap=true"], "train.overlap … communication … train.local_steps"),
        (["overlap=true", "local_steps=4", "quorum=rate"], "train.quorum … rate … train.overlap"),
        (["compression=top_k", "optimizer={name: adamw, lr: 0.1}"], "train.optimizer … momentum … top_k"),
        (
            ["compression=top_k", "local_steps=4", "outer_optimizer={name: sgd, lr: 1.0, momentum: 0.9}"],
            "train.outer_optimizer … momentum … top_k",
        ),
        (["compression=int5"], "'int5' … int8, int4, top_k"),
        (
            ["trainer={deepspeed: {stage: 3, config: {zero_optimization: {stage: 2}}}}"],
            "train.trainer.deepspeed.config.zero_optimization.stage … 2 … train.trainer.deepspeed.stage … 3",
        ),
        (
            ["trainer={deepspeed: {config: {optimizer: {type: SGD, params: {lr: 0.2}}}}}"],
            "0.2 … train.optimizer.lr … 0.1",
        ),
        (
            ["trainer={deepspeed: {config: {fp16: {enabled: true}}}}"],
            "train.trainer.deepspeed.config.fp16.enabled … train.precision … float32",
        ),
        (
            ["trainer={deepspeed: {config: {zero_optimisation: {stage: 3}}}}"],
            "train.trainer.deepspeed.config.zero_optimisation … DeepSpeed … 'zero_optimization'",
        ),
        (["continues=nobody"], "train.continues 'nobody'"),
        (["continues=last", "start=run:last"], "train.continues … optimizer … train.start"),
        (["optimizer.groups=[{match: '*', name: adamw}]"], "train.optimizer.groups: 'adamw' … optimizer"),
        (
            ["trainer=fsdp", "workers=1", "learning_rate_plateau={}"],
            "train.learning_rate_plateau … fsdp … optimizer",
        ),
    ],
)
@pytest.mark.slow
def test_invalid_options_are_rejected(settings: list[str], facts: str) -> None:
    with pytest.raises(SpecInvalid) as caught:
        check(GOOD, [f"train.{setting}" for setting in settings])
    assert str(caught.value) == Mentions(facts)


def test_all_conflicts_of_a_deepspeed_config_with_the_spec_are_reported_together() -> None:
    given = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": 2,
        "optimizer": {"params": {"torch_adam": True, "weight_decay": 0.1}},
        "scheduler": {},
        "fp16": {"enabled": False, "loss_scale": 1024},
        "zero_optimization": {"offload_param": {"device": "cpu"}, "offload_optimizer": {"device": "nvme"}},
    }
    with pytest.raises(SpecInvalid) as caught:
        check(GOOD, ["train.micro_batch_size=16", f"train.trainer={json.dumps({'deepspeed': {'config': given}})}"])
    lines = str(caught.value).splitlines()
    for facts in (
        "train_micro_batch_size_per_gpu … 8 … train.micro_batch_size … 16",
        "gradient_accumulation_steps … 2 … train.micro_batch_size … 4",
        "optimizer.params.weight_decay … train.optimizer",
        "scheduler … train.learning_rate_schedule",
        "fp16.loss_scale",
        "offload_param … stage 2",
        "offload_optimizer.device … nvme",
    ):
        assert lines.count(Mentions(facts)) == 1, facts  # type: ignore[arg-type]
    assert len(lines) == 7


def test_valid_deepspeed_keys_are_not_mistaken_for_typos() -> None:
    installed = find_spec("deepspeed")
    assert installed is not None
    assert installed.origin is not None
    constants_file = Path(installed.origin).with_name("runtime") / "constants.py"
    keys = re.findall('^[A-Z0-9_]+ = "([a-z0-9_]+)"$', constants_file.read_text(), re.MULTILINE)
    assert "zero_allow_untested_optimizer" in keys
    config = dict.fromkeys(keys, "auto")
    check(GOOD, [f"train.trainer={json.dumps({'deepspeed': {'config': config}})}"])


@pytest.mark.parametrize(
    "settings",
    [
        ["late=interrupt", "micro_batch_size=16"],
        ["late=interrupt", "local_steps=4"],
        ["compression={top_k: {fraction: 0.1}}", "local_steps=4", "optimizer={name: adamw, lr: 0.001}"],
        ["late=interrupt", "local_steps=4", "trainer=ddp"],
        ["local_steps=4", "quorum=dynamic"],
        ["local_steps=4", "optimizer={name: adamw, lr: 0.001}"],
        ["local_steps=4", "quorum=rate", "optimizer={name: adamw, lr: 0.001}", "outer_optimizer={name: sgd, lr: 1.0}"],
        ["average=ema", "early_stopping={}", "checkpoints={every: {epochs: 1}, best: {}}"],
        ["average={lawa: {checkpoints: 3, every: {rounds: 10}}}", "precision=bfloat16", "learning_rate_rule=knee"],
        ["trainer={deepspeed: {config: {gradient_clipping: auto, optimizer: {type: SGD, params: {lr: 0.1}}}}}"],
        ["gradients_per_round=8", "quorum={static: {k: 6}}", "learning_rate_rule=knee"],
        ["workers={min: 1, max: 6}", "elastic_batch={max: 512}"],
        ["trainer=fsdp", "workers=1", "optimizer={name: adamw, lr: 0.001}"],
        ["learning_rate_schedule={name: OneCycleLR, max_lr: 0.5, total_steps: 100, per: round}"],
    ],
)
def test_compatible_options_are_accepted(settings: list[str]) -> None:
    check(GOOD, [f"train.{setting}" for setting in settings])
