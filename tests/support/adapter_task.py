"""A transformers language model with a peft adapter, whose base model is in a folder."""

from __future__ import annotations

import os
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset
from transformers import AutoModelForCausalLM

from ripieno import Split, Task

WINDOW = 8


class Adapted(Task):
    """Only the adapter is trained, transferred and averaged."""

    def model(self) -> nn.Module:
        base = AutoModelForCausalLM.from_pretrained(os.environ["BASE"])
        adapter: nn.Module = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", target_modules=["c_attn"], r=2))
        return adapter

    def data(self, split: Split) -> Dataset[Any]:
        start = torch.arange({Split.TRAIN: 80}.get(split, 8))[:, None]
        return TensorDataset((start + torch.arange(WINDOW) * (1 + start % 2)) % 20)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (text,) = batch
        loss: Tensor = model(input_ids=text, labels=text).loss
        return loss

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"loss": self.loss(model, batch)}
