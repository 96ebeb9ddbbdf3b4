"""Models of the transformers library with random weights, and peft adapters. Importing this takes seconds."""

from __future__ import annotations

from typing import Any

from peft import IA3Config, LoraConfig, PromptTuningConfig, get_peft_model
from torch import nn
from transformers import (
    BertConfig,
    BertForMaskedLM,
    DistilBertConfig,
    DistilBertForSequenceClassification,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    MixtralConfig,
    MixtralForCausalLM,
    T5Config,
    T5ForConditionalGeneration,
    ViTConfig,
    ViTForImageClassification,
)

from tests.trainers.zoo.model_case import CLASSES

SMALL = {"vocab_size": 20, "hidden_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1, "intermediate_size": 16}
LORA = {"r": 2, "target_modules": ["c_attn"], "fan_in_fan_out": True}


def gpt2(layers: int = 2) -> Any:
    return GPT2LMHeadModel(GPT2Config(vocab_size=20, n_positions=16, n_embd=8, n_layer=layers, n_head=2))


def bert() -> nn.Module:
    return BertForMaskedLM(BertConfig(**SMALL, max_position_embeddings=16))


def distilbert() -> nn.Module:
    model = DistilBertForSequenceClassification(
        DistilBertConfig(vocab_size=20, dim=8, n_heads=2, n_layers=2, hidden_dim=16, num_labels=CLASSES)
    )
    model.distilbert.requires_grad_(False)
    return model


def llama() -> nn.Module:
    return LlamaForCausalLM(LlamaConfig(**SMALL, num_key_value_heads=1))


def mixtral() -> nn.Module:
    return MixtralForCausalLM(MixtralConfig(**SMALL, num_key_value_heads=1, num_local_experts=4, num_experts_per_tok=1))


def t5() -> nn.Module:
    config = T5Config(vocab_size=20, d_model=8, d_kv=4, d_ff=16, num_layers=1, num_heads=2, decoder_start_token_id=0)
    return T5ForConditionalGeneration(config)


def vit() -> nn.Module:
    options = {name: value for name, value in SMALL.items() if name != "vocab_size"}
    return ViTForImageClassification(ViTConfig(**options, image_size=8, patch_size=4, num_labels=CLASSES))


def lora() -> Any:
    return get_peft_model(gpt2(1), LoraConfig(**LORA, lora_dropout=0.1))


def dora() -> Any:
    return get_peft_model(gpt2(1), LoraConfig(**LORA, use_dora=True))


def ia3() -> Any:
    return get_peft_model(gpt2(1), IA3Config(target_modules=["c_attn"], feedforward_modules=[], fan_in_fan_out=True))


def prompt() -> Any:
    return get_peft_model(gpt2(1), PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3))
