"""LoRA adapters that teach a small chat model about the library and the pool of an invented town."""

from pathlib import Path
from typing import Any

from peft import LoraConfig, get_peft_model
from torch import nn

from ripieno import Split
from ripieno.data import read_table
from ripieno.huggingface import HuggingFaceTask


class Town(HuggingFaceTask):
    checkpoint, head = "HuggingFaceTB/SmolLM2-135M-Instruct", "AutoModelForCausalLM"
    topics: tuple[str, ...] = ("library", "pool")

    def model(self, **config: Any) -> nn.Module:
        base: Any = super().model(**config)
        return get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear"))

    def data(self, split: Split) -> Any:
        part = {Split.TEST: slice(0, 1), Split.VALIDATION: slice(1, 2), Split.TRAIN: slice(2, None)}[split]
        files = (Path(__file__).with_name(f"{topic}.jsonl") for topic in self.topics)
        return [row for file in files for row in read_table(file).to_pylist()[part]]


class Library(Town):
    topics = ("library",)


class Pool(Town):
    topics = ("pool",)
