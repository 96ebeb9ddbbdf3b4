"""Scores of the tasks in examples/gallery, from their specs and from a plain loop with the same epochs.

Ripieno runs in one process. If the spec searches or merges, the loop trains the default model.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import nn

from benchmarks.gallery.plain_loop import evaluate, train
from benchmarks.gallery.plots import PLOTS, draw_grid
from benchmarks.harness import Report
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.trainers import load_task

SPECS = Path(__file__).parents[2] / "examples" / "gallery"
RESULTS = Path(__file__).parents[1] / "results" / "gallery.json"
PLOT_FILE = Path(__file__).parents[2] / "docs" / "pages" / "gallery.png"
SCORE_METRICS = ("accuracy", "iou", "psnr", "r2", "pehe", "error", "steps", "caught", "ap", "success", "loss")
"""A task is scored by the first of these metrics that it reports."""


def measure(*, quick: bool, part: str = "") -> Report:
    """Run all tasks and update the manual's plot. `quick` runs the first three; `part` updates one task's row."""
    add_import_paths(SPECS)
    report, plotters = Report("gallery", {"quick": quick}), dict[str, Callable[..., None]]()
    if part:
        before = json.loads(RESULTS.read_text(encoding="utf-8"))["rows"]
        report.rows = [row for row in before if row["task"] != part]
    for file in sorted(SPECS.glob(f"{part or '*'}.yaml"))[: 3 if quick else None]:
        row, model = _run_task(file)
        report.rows.append(row)
        print(row, file=sys.stderr, flush=True)
        if file.stem in PLOTS:
            plotters[file.stem] = partial(PLOTS[file.stem], model)
    report.rows.sort(key=lambda row: str(row["task"]))
    if not quick and not part:
        draw_grid(plotters, PLOT_FILE)
    return report


def _run_task(file: Path) -> tuple[dict[str, Any], nn.Module]:
    """Run one task and return its row and its trained model."""
    from ripieno import load

    started_s = time.monotonic()
    with TemporaryDirectory(dir="/dev/shm") as folder:
        spec = check(file, [f"state={folder}", "tracking.enabled=false"])
        outcome = run_chain(spec, do=_stage) if spec.then else start(spec, open_pool=_open_inline_pool)
        assert outcome.outcome == "done", outcome.reason
        assert outcome.model_file is not None
        model = load(outcome.model_file.parent.name, state=folder)
    took_s = time.monotonic() - started_s
    metric = next(name for name in SCORE_METRICS if f"test_{name}" in outcome.metrics)
    plain: nn.Module | None = None
    for stage in (spec, *(extract_stage(spec, number + 1) for number in range(len(spec.then)))):
        task = load_task(stage.task)
        plain = train(task, **_get_loop_settings(stage), model=plain)
    assert plain is not None
    plain_metrics = evaluate(task, plain)
    return {
        "task": file.stem,
        "verb": spec.verb,
        "lines": len((SPECS / f"{file.stem}.py").read_text(encoding="utf-8").splitlines()),
        "metric": metric,
        "Ripieno": outcome.metrics[f"test_{metric}"],
        "a plain loop": plain_metrics[metric],
        "took, s": took_s,
    }, model


def _get_loop_settings(spec: Spec) -> Mapping[str, Any]:
    """Return the settings of a plain loop with the spec's optimizer, global batch size and training length."""
    whole: Any = spec.section
    section = {"federate": "local", "merge": "parents"}.get(spec.verb)
    section = getattr(whole, section) if section else whole
    epochs = section.epochs * getattr(whole, "rounds", 1) + getattr(section, "start_epochs", 0)
    optimizers = {name.lower(): found for name, found in vars(torch.optim).items()}
    return {
        "optimizer": partial(optimizers[section.optimizer.name], **section.optimizer.options),
        "epochs": int(epochs),
        "batch_size": section.batch_size * (whole.max_worker_count if spec.verb == "train" else 1),
    }


def _stage(spec: Spec, run: str, parent: str) -> Outcome:
    return start(spec, open_pool=_open_inline_pool, name=run, parent=parent)


def _open_inline_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
    return InlinePool(spec.section.max_worker_count, LocalTask(spec, started.paths).execute(SharedValues(values)))
