"""`python -m programs.llama_base SHAPE FOLDER` saves a Llama with random weights, in place of a download."""

from __future__ import annotations

import sys

import torch
from transformers import AutoModelForCausalLM, LlamaConfig

from .models import LLAMA_WORDS, TINY_WORDS

KEYS = "vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
SHAPES = {
    "tiny": (TINY_WORDS, 16, 32, 1, 2, 2),
    "1B": (LLAMA_WORDS, 2048, 5632, 22, 32, 4),  # TinyLlama
    "7B": (LLAMA_WORDS, 4096, 11008, 32, 32, 32),  # Llama 2
}

if __name__ == "__main__":
    config = LlamaConfig.from_dict({"use_cache": False, **dict(zip(KEYS.split(), SHAPES[sys.argv[1]], strict=True))})
    with torch.device(torch.accelerator.current_accelerator() or "cpu"):  # a CPU draws these weights for minutes
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)  # type: ignore[no-untyped-call]
    model.cpu().save_pretrained(sys.argv[2])
