"""Files stored beside a model's weights: configuration, tokenizer and chat template."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from ripieno.trainers.merging.io.checkpoint_reader import CONFIG_FILE, ModelFolder
from ripieno.trainers.merging.io.lora_adapters import AdapterSource
from ripieno.trainers.merging.io.peft_adapters import PeftSource
from ripieno.trainers.merging.io.robust_weight_signature_reader import SignatureSource
from ripieno.trainers.merging.io.weight_delta_reader import Residual
from ripieno.trainers.merging.source_model_interface import Source

SUFFIXES = (".json", ".txt", ".model", ".jinja", ".tiktoken", ".py")
"""Suffixes of files needed to use a model, as opposed to weights, logs and plots."""

EXCLUDED = ("merge.json", "trainer_state.json", "optimizer.json", "scheduler.json")
"""Files with such a suffix that only describe a training run or an earlier merge."""


def list_config_files(models: Sequence[Source]) -> Sequence[Path]:
    """List the config files of the first model that has a config.json. Adapters and signatures use their base's."""
    whole = [
        model.base if isinstance(model, AdapterSource | PeftSource | SignatureSource) else model for model in models
    ]
    for folder in dict.fromkeys(model.files[0].parent for model in whole if isinstance(model, ModelFolder | Residual)):
        if (folder / CONFIG_FILE).is_file():
            return sorted(path for path in folder.iterdir() if path.is_file() and _is_config_file(path))
    return ()


def copy_config_files(models: Sequence[Source], folder: Path) -> Sequence[str]:
    """Copy the config files into a folder and return their names."""
    found = list_config_files(models)
    for path in found:
        shutil.copyfile(path, folder / path.name)
    return [path.name for path in found]


def _is_config_file(path: Path) -> bool:
    return path.suffix in SUFFIXES and path.name not in EXCLUDED and ".index." not in path.name and path.name[0] != "."
