"""Loading of a model file into the module that its task builds."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn

from ripieno.orchestrator.user_code.import_path import add_import_paths
from ripieno.run_logging import mute_logging
from ripieno.trainers import Task, Tensors, build_model, load_task
from ripieno.trainers.tasks.previous_stage_outputs import Previous
from ripieno.trainers.weights.model_file import ARGUMENTS, TASK, load_model, restore_labels


def open_previous(files: Mapping[str, Tensors], device: torch.device) -> Previous:
    """Return the `Task.previous` for the bytes of a model file and a table."""

    def load(file: Path) -> nn.Module:
        with safe_open(file, "np") as opened:
            metadata = opened.metadata()
        return load_trained_model(metadata[TASK], json.loads(metadata[ARGUMENTS]), file, ())[1]

    return Previous(files, load, device)


def load_trained_model(
    task: str, arguments: Mapping[str, Any], weights: Path, paths: Sequence[str]
) -> tuple[Task, nn.Module]:
    """Return the task and its model, on the CPU in evaluation mode.

    `arguments` go to `Task.model`, and `paths` are import folders.
    """
    add_import_paths(*paths)
    with mute_logging():
        loaded = load_task(task)
        restore_labels(loaded, weights)
        return loaded, load_model(build_model(loaded, arguments), weights).eval()
