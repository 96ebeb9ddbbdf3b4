"""A warning for evaluation data that the initial weights were trained on."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import structlog
import torch

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import load_task_with_previous
from ripieno.orchestrator.runtime.user_code.working_directory import isolate_user_code
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.stored_spec_loading import read_stored
from ripieno.trainers import Context, Split
from ripieno.trainers.data.dataset_comparison import MAX_COMPARED, datasets_overlap

_log = structlog.get_logger(__name__)


def warn_about_leakage(spec: Spec, run: str) -> None:
    """Warn if this run evaluates on samples that `run` trained on, or trains on samples that `run` held out.

    The earlier splits are rebuilt from that run's task and seed. Nothing is reported if they cannot be loaded here.

    Cost: none with the same task, seed and `previous`; otherwise loads both tasks' data, and compares
    samples for a few seconds.
    """
    with suppress(Exception), isolate_user_code():  # the earlier run or its task may be gone, or raise anything
        files = RunFolder(Path(spec.state) / run)
        before = read_stored(files.spec)
        same_task = (before.task, before.previous) == (spec.task, spec.previous)
        if same_task and before.seed == spec.seed:
            return
        earlier = Context(load_task_with_previous(before, files), before.seed)
        context = Context(load_task_with_previous(spec), spec.seed)
        fix = (
            f"set the spec's seed to {before.seed}, or split the data with a generator that has its own fixed seed"
            if same_task
            else "make both tasks use the same validation and test samples"
        )
        if leaked := _find_splits_in_training_data(context, earlier):
            problem = (
                f"this run's {leaked} data has samples that {run} trained on, so this run's metrics will look better "
                "than they really are"
            )
        elif leaked := _find_splits_in_training_data(earlier, context):
            problem = (
                f"this run trains on samples that {run} used as {leaked} data, so the two runs' metrics are not "
                "comparable"
            )
        else:
            return
        _log.warning("data_leakage", message=f"{problem}; {fix}")


def _find_splits_in_training_data(evaluated: Context, trained: Context) -> str:
    """Name the held-out splits of `evaluated` that overlap the training split of `trained`, or return ""."""
    train, train_size, found = trained.dataset(Split.TRAIN), trained.samples(Split.TRAIN), []
    for split in (Split.VALIDATION, Split.TEST):
        size = evaluated.samples(split)
        indices = torch.linspace(0, size - 1, min(size, MAX_COMPARED)).long()
        if size and datasets_overlap(evaluated.dataset(split), indices, train, train_size):
            found.append(split)
    return " and ".join(found)
