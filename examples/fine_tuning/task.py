"""LoRA fine-tuning of DistilGPT-2 on Python's language reference, which ships with Python."""

from pydoc_data.topics import topics
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

from ripieno import Split, Task

BASE = "distilbert/distilgpt2"  # a Hugging Face model ID (330 MB download) or a local folder
WINDOW = 64


class Reference(Task):
    """Next-token prediction. To use your own text, copy this file and change `text`."""

    def model(self, rank: int = 8) -> nn.Module:
        """Add a LoRA adapter of this rank. At rank 8, 147,456 of the 82 million parameters are trained."""
        base = AutoModelForCausalLM.from_pretrained(BASE, use_cache=False)
        return get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=rank, fan_in_fan_out=True))

    def data(self, split: Split) -> Dataset[Any]:
        """Cut the token stream into windows. Validation and test use only the first 50."""
        tokens = torch.tensor(AutoTokenizer.from_pretrained(BASE)(self.text(split), verbose=False)["input_ids"])
        windows = tokens.unfold(0, WINDOW, WINDOW)
        return TensorDataset(windows if split == Split.TRAIN else windows[:50])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (tokens,) = batch
        loss: Tensor = model(input_ids=tokens, labels=tokens).loss
        return loss

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}

    def text(self, split: Split) -> str:
        """Return the split's text. Of every ten topics, one is for validation and one for testing."""
        splits = {0: Split.VALIDATION, 1: Split.TEST}
        return "\n".join(
            topics[name] for n, name in enumerate(sorted(topics)) if splits.get(n % 10, Split.TRAIN) == split
        )
