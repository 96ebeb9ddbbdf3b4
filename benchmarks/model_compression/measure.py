"""`train → compress` on Ray, for an MLP and a fine-tuned MiniLM: file sizes, and accuracy as reported and as reloaded.

`max_loss` is below the target loss, because the smallest candidate within it is likely to lose more on test data.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pyarrow as pa
import torch
import yaml

import ripieno
from benchmarks.harness import Report, Target
from ripieno.trainers import Context, Split, load_task
from ripieno.trainers.tasks.metric_accumulation import MetricState

EXAMPLE = Path(__file__).parents[2] / "examples" / "fashion_mnist" / "compress.yaml"
TARGETS = {"mlp": (10.0, 0.5), "minilm": (4.0, 1.0)}
"""The required compression ratio, and the allowed loss of accuracy in points."""


def measure(*, quick: bool, part: str = "") -> Report:
    """Run both models, or only `part`. The quick version runs the MLP."""
    names = [part] if part else ["mlp"] if quick else list(TARGETS)
    report = Report("model_compression", {"quick": quick, "torchao": find_spec("torchao") is not None})
    for name in names:
        spec = yaml.safe_load(EXAMPLE.read_text(encoding="utf-8")) if name == "mlp" else _build_minilm_spec()
        with TemporaryDirectory() as folder:
            _measure_chain(report, name, spec, Path(folder) / "runs")
    return report


def _build_minilm_spec() -> dict[str, Any]:
    methods: list[dict[str, Any]] = [{"round": {"step": [0.12, 0.25]}, "entropy": {}}]
    if find_spec("torchao") is not None:
        methods.append({"quantize": {"bits": [8, 6]}, "entropy": {}})
    train = {"workers": 1, "batch_size": 32, "epochs": 1, "optimizer": {"name": "adamw", "lr": 2e-4}}
    then = [{"compress": {"max_loss": 0.005, "method": methods}}]
    return {"task": "benchmarks.model_compression.task:Docstrings", "train": train, "then": then}


def _measure_chain(report: Report, name: str, spec: Mapping[str, Any], state: Path) -> None:
    outcome = ripieno.run({**spec, "state": str(state)})
    (source_file,), (file,) = (state.glob(f"*-{verb}/model.safetensors") for verb in ("train", "compress"))
    rows = pa.ipc.open_file(str(file.parent / "results" / "sizes.arrow")).read_all().to_pylist()
    source, ratio = rows[0], source_file.stat().st_size / file.stat().st_size
    report.rows += [
        {
            "model": name,
            "method": row["label"],
            "status": row["status"],
            "bytes": row["size_bytes"],
            "times smaller": source["size_bytes"] / row["size_bytes"],
            **{
                f"{split} %": row[f"{split}_accuracy"] and 100 * row[f"{split}_accuracy"]
                for split in ("validation", "test")
            },
        }
        for row in sorted(rows, key=lambda row: -row["size_bytes"])
    ]
    report.targets.append(Target(f"{name}: times smaller", ratio, TARGETS[name][0], "higher"))
    for split in (Split.VALIDATION, Split.TEST):
        drop = 100 * (source[f"{split}_accuracy"] - outcome.metrics[f"{split}_accuracy"])
        report.targets.append(Target(f"{name}: points lost on {split} data", drop, TARGETS[name][1], "lower"))
    reloaded = _compute_test_accuracy(spec["task"], ripieno.load(outcome.run, state=state))
    difference = 100 * abs(reloaded - outcome.metrics["test_accuracy"])
    report.targets.append(Target(f"{name}: points between reported and reloaded", difference, 1e-4, "lower"))


@torch.no_grad()
def _compute_test_accuracy(task: str, model: torch.nn.Module) -> float:
    context, state = Context(load_task(task), 0), MetricState()
    for size, batch in context.batches(Split.TEST, torch.arange(context.samples(Split.TEST))):
        state.add(context.task.metrics(model, batch), size)
    return state.means()["accuracy"]
