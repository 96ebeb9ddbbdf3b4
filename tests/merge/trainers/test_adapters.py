"""Adapters merged into transformers models give peft's logits, or are refused with the name of a setting."""

from __future__ import annotations

import json
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import torch

from ripieno.trainers.merging import open_source
from ripieno.trainers.merging.io.lora_adapters import STREAMED_FIELDS, AdapterSource, list_special_settings
from tests.support.merge_command import run_merge_command

peft = pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

TEXT = torch.arange(4, 24)[None]
EMBEDDING = {"target_modules": ["embed_tokens", "q_proj"]}


def load(folder: Path) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(folder).eval()


def train_adapter(folder: Path, base: str, settings: dict[str, Any]) -> list[str]:
    """Save a base and an adapter with random updates, and return the command that merges them."""
    torch.manual_seed(0)
    small = {"vocab_size": 48, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    if base == "gpt2":  # as on the Hub, its tensor names lack "transformer."
        model = transformers.GPT2Model(transformers.GPT2Config(**small))
    else:
        more = {"intermediate_size": 64, "attention_bias": True, "tie_word_embeddings": base == "tied"}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**small, **more))
    model.save_pretrained(folder / "base")
    plain = {"peft_type": "LORA", "r": 4, "target_modules": ["q_proj", "v_proj"]}
    config = peft.get_peft_config(settings if "peft_type" in settings else plain | settings)
    adapted = peft.get_peft_model(load(folder / "base"), config)
    for parameter in adapted.parameters():
        parameter.data += 0.02 * torch.randn_like(parameter) * parameter.requires_grad
    adapted.save_pretrained(folder / "adapter")
    base_, out, adapter = (str(folder / name) for name in ("base", "out", "adapter"))
    return ["task_arithmetic", "--option", "alpha=1", "--base", base_, "--out", out, adapter]


@pytest.mark.parametrize(
    ("base", "settings", "streamed"),
    [
        ("llama", {"use_rslora": True, "rank_pattern": {"q_proj": 2}, "alpha_pattern": {r"1\.\w+\.v_proj": 3}}, True),
        ("llama", {"layers_to_transform": [1], "modules_to_save": ["lm_head", "norm"]}, True),
        ("llama", {"bias": "all"}, True),
        ("llama", {"bias": "lora_only"}, True),
        ("llama", {"init_lora_weights": "orthogonal"}, True),
        ("llama", EMBEDDING, True),
        ("gpt2", {"target_modules": ["c_attn", "c_proj"]}, True),
        ("gpt2", {"target_modules": ["c_attn"], "use_dora": True}, False),
        ("llama", {"init_lora_weights": "pissa"}, False),
        ("llama", {"init_lora_weights": "olora"}, False),
        ("llama", {"lora_bias": True}, False),
        ("llama", {"trainable_token_indices": [5, 6]}, False),
        ("llama", {"target_modules": [], "target_parameters": ["mlp.up_proj.weight"]}, False),
        ("tied", {"trainable_token_indices": [5, 6]}, False),
        ("tied", {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}, False),
        ("tied", {**EMBEDDING, "ensure_weight_tying": True}, False),
        ("llama", {"peft_type": "IA3"}, False),
    ],
    ids=str,
)
def test_the_merged_model_has_pefts_logits(tmp_path: Path, base: str, settings: dict[str, Any], streamed: bool) -> None:
    assert run_merge_command(train_adapter(tmp_path, base, settings)) == 0
    adapted = peft.PeftModel.from_pretrained(load(tmp_path / "base"), tmp_path / "adapter").eval()
    with torch.no_grad():
        expected, ours, before = (
            one(TEXT).logits for one in (adapted, load(tmp_path / "out"), load(tmp_path / "base"))
        )
    assert (ours - expected).norm() < 1e-3 * (expected - before).norm()
    source = open_source("adapter", tmp_path / "adapter", open_source("base", tmp_path / "base"))
    assert isinstance(source, AdapterSource) == streamed


@pytest.mark.parametrize(
    ("base", "settings", "named"),
    [
        ("llama", {"layer_replication": [[1, 2], [0, 1]]}, "layer_replication"),
        ("llama", {"alora_invocation_tokens": [5], "task_type": "CAUSAL_LM"}, "alora_invocation_tokens"),
        ("tied", {"modules_to_save": ["embed_tokens"]}, "modules_to_save"),
        ("tied", {"modules_to_save": ["lm_head"]}, "modules_to_save"),
        ("tied", EMBEDDING, "target_modules"),
        ("llama", {"peft_type": "PROMPT_TUNING", "task_type": "CAUSAL_LM", "num_virtual_tokens": 2}, "PROMPT_TUNING"),
        ("llama", {}, "from_a_newer_peft"),
    ],
    ids=str,
)
def test_an_adapter_that_cannot_be_merged_is_refused_by_its_setting(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], base: str, settings: dict[str, Any], named: str
) -> None:
    command, file = train_adapter(tmp_path, base, settings), tmp_path / "adapter" / "adapter_config.json"
    if not settings:
        file.write_text(json.dumps(json.loads(file.read_bytes()) | {named: True}))
    assert run_merge_command(command) == 2
    assert named in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_a_square_conv1d_is_transposed_although_a_later_linear_layer_is_not(tmp_path: Path) -> None:
    torch.manual_seed(0)
    small = transformers.GPT2Config(vocab_size=48, n_embd=8, n_layer=1, n_head=2)
    model = transformers.GPT2ForSequenceClassification(small)
    model.save_pretrained(tmp_path / "base")
    config = peft.LoraConfig(r=2, target_modules=["attn.c_proj", "score"], init_lora_weights=False)
    (adapted := peft.get_peft_model(model, config)).save_pretrained(tmp_path / "adapter")
    source = open_source("adapter", tmp_path / "adapter", open_source("base", tmp_path / "base"))
    merged = {name: source.tensor(name) for name in source.headers}
    torch.testing.assert_close(merged, adapted.merge_and_unload().state_dict())


def test_every_field_of_pefts_config_is_streamed_on_purpose_or_left_to_peft() -> None:
    names = {field.name for field in fields(peft.LoraConfig)}
    assert names >= STREAMED_FIELDS
    assert not list(list_special_settings(peft.LoraConfig().to_dict()))
    for name in names - STREAMED_FIELDS:
        assert list(list_special_settings({"peft_type": "LORA", name: "other"})) == [f"{name}: other"]
