"""Merge sources from torch.save files and LoRA adapters."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from ripieno.trainers import fingerprint
from ripieno.trainers.merging import open_source
from ripieno.trainers.merging.errors import SourceInvalid

TENSORS = {"a": torch.arange(6.0).view(2, 3), "b": torch.ones(4, dtype=torch.bfloat16), "n": torch.tensor(7)}


def test_pytorch_model_bin_is_read_whole_or_sharded(tmp_path: Path) -> None:
    whole, shards = tmp_path / "whole", tmp_path / "shards"
    for folder in (whole, shards):
        folder.mkdir()
    torch.save(TENSORS, whole / "pytorch_model.bin")
    places = {name: f"pytorch_model-{place}-of-3.bin" for place, name in enumerate(TENSORS, start=1)}
    for name, file in places.items():
        torch.save({name: TENSORS[name]}, shards / file)
    index = shards / "pytorch_model.bin.index.json"
    index.write_text(json.dumps({"weight_map": places}))
    for folder in (whole, shards):
        source = open_source("mine", folder)
        assert fingerprint({name: source.tensor(name) for name in source.headers}) == fingerprint(TENSORS)
    (shards / places["b"]).rename(tmp_path / "elsewhere")
    with pytest.raises(SourceInvalid, match=r"-2-of-3\.bin .*does not exist"):
        open_source("mine", shards)
    (tmp_path / "elsewhere").rename(shards / places["b"])
    index.write_text(json.dumps({"weight_map": {name: places[name] for name in "ab"}}))
    with pytest.raises(SourceInvalid, match=r"not mention pytorch_model-3-of-3\.bin"):
        open_source("mine", shards)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words, self.body, self.head = nn.Embedding(11, 8), nn.Linear(8, 6), nn.Linear(6, 3)

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.head(self.body(self.words(x)))
        return result


@pytest.mark.parametrize(
    "settings",
    [
        {"target_modules": ["body"], "lora_alpha": 3},
        {"target_modules": ["body", "words"], "use_rslora": True, "modules_to_save": ["head"]},
        {"target_modules": ["body", "words"], "rank_pattern": {"body": 2}, "alpha_pattern": {"body": 5}},
    ],
)
@pytest.mark.slow
def test_an_adapter_is_the_model_that_peft_makes_of_it(tmp_path: Path, settings: dict[str, Any]) -> None:
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(1)
    net = Net()
    save_file({name: value.clone() for name, value in net.state_dict().items()}, tmp_path / "base.safetensors")
    adapted = get_peft_model(net, LoraConfig(r=4, **settings))
    with torch.no_grad():
        for parameter in adapted.parameters():
            if parameter.requires_grad:
                parameter.normal_()
    adapted.save_pretrained(str(tmp_path / "adapter"))
    source = open_source("mine", tmp_path / "adapter", open_source("base", tmp_path / "base.safetensors"))
    expected = adapted.merge_and_unload().state_dict()
    assert source.headers.keys() == expected.keys()
    for name, value in expected.items():
        torch.testing.assert_close(source.tensor(name), value)
    with pytest.raises(SourceInvalid, match=r"an adapter .* its base"):
        open_source("mine", tmp_path / "adapter")
    save_file({"body.weight": torch.ones(6, 9)}, tmp_path / "other.safetensors")
    with pytest.raises(SourceInvalid, match=r"has shape .* in 'other'"):
        open_source("mine", tmp_path / "adapter", open_source("other", tmp_path / "other.safetensors"))


def test_features_beyond_plain_lora_are_rejected(tmp_path: Path) -> None:
    save_file({"body.weight": torch.zeros(4, 3)}, tmp_path / "base.safetensors")
    (tmp_path / "adapter").mkdir()
    factors = {"body.lora_A.weight": torch.ones(2, 3), "body.lora_B.weight": torch.ones(4, 2)}
    save_file({**factors, "body.lora_B.bias": torch.ones(4)}, tmp_path / "adapter" / "adapter_model.safetensors")
    (tmp_path / "adapter" / "adapter_config.json").write_text('{"peft_type": "LORA", "lora_alpha": 2}')
    with pytest.raises(SourceInvalid, match=r"'body.lora_B.bias'.*peft"):
        open_source("mine", tmp_path / "adapter", open_source("base", tmp_path / "base.safetensors"))
