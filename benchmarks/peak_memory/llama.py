"""A LoRA task for Llama-2-7B, and for a small Llama with the same proportions. The weights are random or absent."""

from __future__ import annotations

import json
import os
import struct
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import nn

from ripieno.huggingface import HuggingFaceTask

LARGE: dict[str, Any] = {}
"""transformers' defaults are the sizes of Llama-2-7B."""

SMALL: dict[str, Any] = {
    "hidden_size": 384,
    "intermediate_size": 1032,
    "num_hidden_layers": 4,
    "num_attention_heads": 6,
    "vocab_size": 375,
}

GPU_BYTES = 80 * 10**9
TOKENS = {4096: 512, 384: 48}
"""A sample's length by the model's width. The ratio is the same, and so is that of activations to weights."""

RANK = {4096: 8, 384: 2}
TRAINING_SAMPLES, HELD_OUT_SAMPLES = "LLAMA_TRAINING_SAMPLES", "LLAMA_HELD_OUT_SAMPLES"
"""Environment variables with the sizes of the splits."""


class Lora(HuggingFaceTask):
    """The checkpoint is the folder `llama` in the working directory."""

    checkpoint, head = "llama", "AutoModelForCausalLM"

    def model(self, **config: Any) -> nn.Module:
        base: Any = super().model(**config)
        adapted: nn.Module = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=RANK[base.config.hidden_size]))
        return adapted

    def data(self, split: str) -> Any:
        config = transformers.AutoConfig.from_pretrained(self.checkpoint)
        samples = int(os.environ.get(TRAINING_SAMPLES if split == "train" else HELD_OUT_SAMPLES, 64))
        generator = torch.Generator().manual_seed(len(split))
        words = torch.randint(3, 100, (samples, TOKENS[config.hidden_size]), generator=generator)
        return [{"text": " ".join(f"w{word}" for word in row)} for row in words.tolist()]


def count_weight_bytes(sizes: dict[str, Any]) -> int:
    """Return the size of the base model in float32."""
    return 4 * sum(int(tensor.numel()) for tensor in _build_on_meta(sizes).parameters())


def count_tight_gpu_bytes() -> int:
    """Return the memory that is as tight for the small model as 80 GB is for Llama-2-7B."""
    return GPU_BYTES * count_weight_bytes(SMALL) // count_weight_bytes(LARGE)


def write_small_checkpoint(folder: Path) -> None:
    """Write the small model in float16, as Llama-2 is published."""
    torch.manual_seed(0)
    model: Any = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL))
    model.half().save_pretrained(folder / Lora.checkpoint)
    _write_tokenizer(folder / Lora.checkpoint)


def write_large_checkpoint(folder: Path) -> None:
    """Write Llama-2-7B as a sparse file of zeros, which takes no space on the disk."""
    model, header, end = _build_on_meta(LARGE), dict[str, Any](), 0
    for name, tensor in model.state_dict().items():
        header[name] = {"dtype": "F16", "shape": list(tensor.shape), "data_offsets": [end, end + 2 * tensor.numel()]}
        end += 2 * tensor.numel()
    encoded = json.dumps({**header, "__metadata__": {"format": "pt"}}).encode()
    encoded += b" " * (-len(encoded) % 8)
    model.config.save_pretrained(folder / Lora.checkpoint)
    with (folder / Lora.checkpoint / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(encoded)) + encoded)
        file.truncate(file.tell() + end)
    _write_tokenizer(folder / Lora.checkpoint)


def _build_on_meta(sizes: dict[str, Any]) -> Any:
    with torch.device("meta"):
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))


def _write_tokenizer(folder: Path) -> None:
    words = ["<unk>", "<s>", "</s>", *(f"w{number}" for number in range(3, 100))]
    known = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="<unk>"))
    known.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    special = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>"}
    transformers.PreTrainedTokenizerFast(tokenizer_object=known, **special).save_pretrained(folder)  # type: ignore[no-untyped-call]
