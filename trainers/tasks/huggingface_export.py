"""Export of a trained transformers or peft model with everything that `from_pretrained` and `pipeline` need."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from copy import deepcopy
from importlib import import_module
from pathlib import Path
from typing import Any

from ripieno.trainers.standalone_predictor import ENSEMBLE_FILE, MEMBER_FOLDER
from ripieno.trainers.tasks.ensemble_interface import EnsembleBase
from ripieno.trainers.tasks.huggingface import HuggingFaceTask, silence_transformers
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.safetensors_encoding import same_bits

TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "vocab.txt", "vocab.json")
PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")


def is_adapter(model: Any) -> bool:
    """Return whether this is a peft model."""
    return hasattr(model, "peft_config") and hasattr(model, "get_base_model")


def get_base(model: Any) -> Any:
    """Return the transformers model inside a peft model, or the model itself."""
    return model.get_base_model() if is_adapter(model) else model


def is_pretrained_ensemble(task: Task, model: Any) -> bool:
    """Return whether this is an ensemble of a `HuggingFaceTask` that `save_pretrained` can write."""
    if not (isinstance(task, HuggingFaceTask) and isinstance(model, EnsembleBase)):
        return False
    if not task._trained.kind or task._objective != "classification":
        return False
    return all(hasattr(member, "save_pretrained") or is_pretrained_ensemble(task, member) for member in model.members)


def find_tokenizer(task: Task, model: Any) -> Any:
    """Return the task's `tokenizer`, else that of the checkpoint that the model was loaded from, else None."""
    inherited = getattr(type(task), "tokenizer", None) is HuggingFaceTask.tokenizer and "tokenizer" not in vars(task)
    checkpoint = task.checkpoint if isinstance(task, HuggingFaceTask) else getattr(model, "name_or_path", "")
    if not inherited and hasattr(own := getattr(task, "tokenizer", None), "save_pretrained"):
        return own
    if not any(_find_file(checkpoint, name) for name in TOKENIZER_FILES):
        return None  # AutoTokenizer would invent one that knows only the special tokens
    if isinstance(task, HuggingFaceTask):
        return task.tokenizer
    return import_module("transformers").AutoTokenizer.from_pretrained(checkpoint)


def save_pretrained(task: Task, model: Any, folder: Path) -> None:
    """Save the model with its tokenizer and preprocessor settings.

    For a peft model this saves the adapter. If the adapter does not fit its base checkpoint as it is, the adjusted base
    is saved next to it, where transformers looks first. An ensemble gets a subfolder for each member, and its members'
    adapters are merged into their bases in place.
    """
    if isinstance(model, EnsembleBase):
        _save_ensemble(task, model, folder)
        return
    model.save_pretrained(folder)
    if is_adapter(model) and not fits_base_checkpoint(model):
        deepcopy(model).unload().save_pretrained(folder)
    if (tokenizer := find_tokenizer(task, model)) is not None:
        tokenizer.save_pretrained(folder)
    if isinstance(task, HuggingFaceTask) and task._trained.processor:
        task.processor.save_pretrained(folder)
        return
    for name in PROCESSOR_FILES:
        if file := _find_file(getattr(model, "name_or_path", ""), name):
            shutil.copyfile(file, folder / name)


def _save_ensemble(task: Task, ensemble: Any, folder: Path) -> None:
    for number, member in enumerate(ensemble.members):
        whole = member.float().merge_and_unload() if is_adapter(member) else member
        save_pretrained(task, whole, folder / MEMBER_FOLDER.format(number))
    stored = {"members": len(ensemble.members), "weights": ensemble.weights.tolist()}
    (folder / ENSEMBLE_FILE).write_text(json.dumps(stored))


def fits_base_checkpoint(model: Any) -> bool:
    """Return whether loading a peft model's base by name gives the same classes and frozen weights.

    It does not after `num_labels`, resized embeddings or a randomly initialized layer. True if the base has no name.
    """
    base = model.get_base_model()
    if not getattr(base, "name_or_path", "") or not hasattr(base, "from_pretrained"):
        return True
    with silence_transformers():
        fresh = type(base).from_pretrained(base.name_or_path, dtype=base.dtype)
    default = {None, "single_label_classification"}
    same_problem = base.config.problem_type == fresh.config.problem_type or base.config.problem_type in default
    if not same_problem or fresh.config.id2label != base.config.id2label:
        return False
    expected = fresh.state_dict()
    frozen = {name.replace(".base_layer.", "."): tensor for name, tensor in base.named_parameters()}
    saved_whole = import_module("peft").get_peft_model_state_dict(model, save_embedding_layers=False)
    return all(
        same_bits(tensor.detach(), expected[name])
        for name, tensor in frozen.items()
        if name in expected and f"base_model.model.{name}" not in saved_whole
    )


def _find_file(checkpoint: str, name: str) -> str | None:
    """Return the local path of a file of a folder or a Hub model, or None."""
    with suppress(OSError, ValueError):
        if checkpoint:
            file: str | None = import_module("transformers.utils").cached_file(checkpoint, name)
            return file
    return None
