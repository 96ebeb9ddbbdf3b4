"""Sharded Llama-shaped checkpoints with random bfloat16 weights and a config file."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

HIDDEN, INNER, WORDS = 1024, 2816, 32_000
SHARD_BYTES = 250_000_000
BASE, ONE, OTHER = "base", "one", "other"


def write(folder: Path, size_bytes: float) -> None:
    """Write a base and two fine-tunes, each of about `size_bytes`. Their deltas are a tenth of the base's scale."""
    layer_bytes = 2 * (4 * HIDDEN * HIDDEN + 3 * HIDDEN * INNER)
    layers = max(1, round((size_bytes - 2 * 2 * WORDS * HIDDEN) / layer_bytes))
    for number, name in enumerate((BASE, ONE, OTHER)):
        _write_model(folder / name, number, layers)


def _write_model(folder: Path, number: int, layers: int) -> None:
    folder.mkdir()
    shards: list[dict[str, tuple[int, ...]]] = [{}]
    filled = 0
    for name, shape in _shapes(layers):
        filled += 2 * torch.Size(shape).numel()
        if filled > SHARD_BYTES and shards[-1]:
            shards.append({})
            filled = 2 * torch.Size(shape).numel()
        shards[-1][name] = shape
    weight_map = {}
    for index, shard in enumerate(shards, start=1):
        file = f"model-{index:05}-of-{len(shards):05}.safetensors"
        save_file(
            {name: _make_tensor(name, shape, number) for name, shape in shard.items()}, folder / file, {"format": "pt"}
        )
        weight_map.update(dict.fromkeys(shard, file))
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
    (folder / "config.json").write_text(json.dumps(_configuration(layers)))


def _make_tensor(name: str, shape: tuple[int, ...], number: int) -> Tensor:
    """Return the base's tensor, plus the delta of fine-tune `number`."""
    seed = sum(name.encode()) * 1000
    numbers = 0.02 * torch.randn(shape, generator=torch.Generator().manual_seed(seed))
    if number:
        numbers += 0.002 * torch.randn(shape, generator=torch.Generator().manual_seed(seed + number))
    return numbers.bfloat16()


def _shapes(layers: int) -> Iterator[tuple[str, tuple[int, ...]]]:
    yield "model.embed_tokens.weight", (WORDS, HIDDEN)
    for layer in range(layers):
        start = f"model.layers.{layer}"
        for name in ("q", "k", "v", "o"):
            yield f"{start}.self_attn.{name}_proj.weight", (HIDDEN, HIDDEN)
        for name in ("gate", "up"):
            yield f"{start}.mlp.{name}_proj.weight", (INNER, HIDDEN)
        yield f"{start}.mlp.down_proj.weight", (HIDDEN, INNER)
        for name in ("input", "post_attention"):
            yield f"{start}.{name}_layernorm.weight", (HIDDEN,)
    yield "model.norm.weight", (HIDDEN,)
    yield "lm_head.weight", (WORDS, HIDDEN)


def _configuration(layers: int) -> dict[str, object]:
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": HIDDEN,
        "intermediate_size": INNER,
        "num_hidden_layers": layers,
        "num_attention_heads": 16,
        "num_key_value_heads": 16,
        "vocab_size": WORDS,
        "torch_dtype": "bfloat16",
        "tie_word_embeddings": False,
    }
