"""One rank that fine-tunes a pretrained model with TRL's `SFTTrainer`, on paragraphs of Python's language reference."""

from __future__ import annotations

import random
from copy import deepcopy
from functools import partial
from importlib import import_module
from pydoc_data.topics import topics
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.stragglers.cases import TRL_SETTING
from benchmarks.stragglers.timed_runs import OURS, PEER, PLAIN, connect_pinned, time_scripts
from benchmarks.stragglers.training_loops import run_rank
from ripieno.huggingface import BalancedTrainer

MODEL = "EleutherAI/pythia-14m"
MIN_TOKENS = 8
MAX_TOKENS = 256
SAMPLING = {PLAIN: "random", OURS: "random", PEER: "batch_rebalance"}


def measure_scripts(steps: int, runs: int, seed: int) -> list[dict[str, Any]]:
    """Time whole trainings, from the creation of the trainer on."""
    trl = import_module("trl")
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    paragraphs = sorted({" ".join(part.split()) for text in topics.values() for part in text.split("\n\n")})
    encoded = tokenizer(paragraphs, truncation=True, max_length=MAX_TOKENS)["input_ids"]
    count = steps * dist.get_world_size() * TRL_SETTING.batch_size
    samples = random.Random(seed).sample([ids for ids in encoded if len(ids) >= MIN_TOKENS], count)
    data = import_module("datasets").Dataset.from_dict({"input_ids": samples})
    pretrained = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    start = parameters_to_vector(pretrained.parameters()).detach()
    weights = {name: start.clone() for name in SAMPLING}
    balanced = partial(type("Balanced", (BalancedTrainer, trl.SFTTrainer), {}), rebatch=True)

    def train(name: str, folder: str) -> None:
        model = deepcopy(pretrained)
        arguments = trl.SFTConfig(
            folder,
            use_cpu=True,
            bf16=False,
            per_device_train_batch_size=TRL_SETTING.batch_size,
            num_train_epochs=1,
            train_sampling_strategy=SAMPLING[name],
            save_strategy="no",
            report_to="none",
        )
        kind = balanced if name == OURS else trl.SFTTrainer
        kind(model, arguments, train_dataset=data, processing_class=tokenizer).train()
        weights[name] = parameters_to_vector(model.parameters()).detach()

    with TemporaryDirectory() as folder:
        scripts = {name: partial(train, name, folder) for name in SAMPLING}
        rows = time_scripts(TRL_SETTING.name, scripts, sum(map(len, samples)), runs)
    moved = (weights[PLAIN] - start).norm()
    return [row | {"weights' error": float((weights[row["script"]] - weights[PLAIN]).norm() / moved)} for row in rows]


if __name__ == "__main__":
    run_rank(measure_scripts, connect_pinned)
