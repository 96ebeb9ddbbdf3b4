"""DeepSpeed configurations as people write them: as files, with "auto" values, and with mistakes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import hjson
import pytest

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.spec import Spec, SpecInvalid

CONFIG = ("train", "trainer", "deepspeed", "config")
AUTOMATIC = {
    "fp16": {"enabled": "auto", "loss_scale": 0, "initial_scale_power": 16},
    "bf16": {"enabled": "auto"},
    "optimizer": {"type": "AdamW", "params": dict.fromkeys(("lr", "betas", "eps", "weight_decay"), "auto")},
    "scheduler": {"type": "WarmupLR", "params": dict.fromkeys(("warmup_max_lr", "warmup_num_steps"), "auto")},
    "zero_optimization": {
        "stage": 3,
        "offload_optimizer": {"device": "none", "pin_memory": True},
        "offload_param": {"device": "none"},
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_max_live_parameters": 1e9,
    },
    "hybrid_engine": {"enabled": False},
    "steps_per_print": 2000,
    **dict.fromkeys(("gradient_accumulation_steps", "gradient_clipping", "train_batch_size"), "auto"),
}


def make_spec(config: Any, **optimizer):
    train = {"optimizer": {"name": "adamw", "lr": 0.01, **optimizer}, "trainer": {"deepspeed": {"config": config}}}
    return {"task": "tests.support.digits_task:Digits", "train": {"workers": 1, **train}}


def check_config(config: Any) -> Spec:
    return check(make_spec(config))


@pytest.mark.parametrize(
    ("params", "optimizer", "agrees"),
    [
        ({}, {"name": "adamw"}, True),
        ({}, {"name": "adam"}, True),
        ({}, {"name": "adam", "weight_decay": 0.1}, False),
        ({"adam_w_mode": True}, {"name": "adam", "weight_decay": 0.1}, False),
        ({"adam_w_mode": False}, {"name": "adam", "weight_decay": 0.1}, True),
        ({"adam_w_mode": False}, {"name": "adamw"}, False),
        ({}, {"name": "sgd"}, False),
    ],
)
def test_deepspeeds_adam_is_adamw_unless_adam_w_mode_is_false(params, optimizer, agrees):
    spec = make_spec({"optimizer": {"type": "Adam", "params": params}}, **optimizer)
    if agrees:
        assert check_statically(spec).train.optimizer.name == optimizer["name"]
        return
    with pytest.raises(SpecInvalid) as caught:
        check_statically(spec)
    assert [problem.keys for problem in caught.value.problems] == [(*CONFIG, "optimizer", "type")]


@pytest.mark.slow
def test_a_file_with_automatic_values_sets_the_stage_and_becomes_part_of_the_spec(tmp_path: Path) -> None:
    (file := tmp_path / "ds_config.json").write_text(json.dumps(AUTOMATIC))
    trainer = check_config(str(file)).trainer
    assert trainer is not None
    assert trainer.settings["options"] == {"stage": 3, "config": AUTOMATIC}
    assert trainer.offloaded_copies == 0


def test_an_offload_to_no_device_needs_no_particular_stage() -> None:
    trainer = check_config({"zero_optimization": {"stage": 2, "offload_param": {"device": "none"}}}).trainer
    assert trainer is not None
    assert trainer.settings["options"]["stage"] == 2


@pytest.mark.parametrize(
    ("config", "keys", "fact"),
    [
        ("missing.json", (), "missing.json"),
        ({"tensor_parallel": {"autotp_size": 2}}, ("tensor_parallel",), "not supported"),
        ({"zero_optimization": {"overlap_com": True}}, ("zero_optimization", "overlap_com"), "DeepSpeed"),
        ({"zero_optimization": {"sub_group_size": -1}}, ("zero_optimization", "sub_group_size"), "DeepSpeed"),
        ({"zero_optimization": True}, ("zero_optimization",), "mapping"),
        ({"communication_data_type": "fp7"}, (), "fp7"),
        ({"scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 10}}}, ("scheduler",), "schedule"),
        ({"scheduler": {"type": "WarmupDecayLR", "params": {"total_num_steps": "auto"}}}, ("scheduler",), "schedule"),
    ],
)
def test_keys_that_would_fail_or_be_ignored_are_rejected_by_name(config: Any, keys: tuple[str, ...], fact: str) -> None:
    with pytest.raises(SpecInvalid, match=fact) as caught:
        check_config(config)
    assert [problem.keys for problem in caught.value.problems] == [(*CONFIG, *keys)]


@pytest.mark.parametrize(
    "text",
    [
        '{\n  // ZeRO\n  "zero_optimization": {"stage": 2, "reduce_bucket_size": 5e8,}, /* a: 1 */\n}',
        "# unquoted\n{\n  zero_optimization: {\n    stage: 2\n    reduce_bucket_size: 5e8\n  }\n}\n",
    ],
)
def test_a_file_is_read_as_deepspeed_reads_it(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "ds.json").write_text(text)
    assert check_statically(make_spec(str(file))).train.trainer.deepspeed.config == hjson.loads(text)
