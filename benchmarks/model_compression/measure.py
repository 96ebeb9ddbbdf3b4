"""`train → compress` on Ray, for an MLP and a fine-tuned MiniLM: file sizes, and accuracy."""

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
from benchmarks.harness import Report
from ripieno.trainers import Context, Split, load_task
from ripieno.trainers.tasks.metric_accumulation import MetricState

EXAMPLE = Path(__file__).parents[2] / "examples" / "fashion_mnist" / "compress.yaml"
MODELS = ("mlp", "minilm")


def measure(*, quick: bool, part: str = "") -> Report:
    """Run both models, or only `part`. The quick version runs the MLP."""
    names = [part] if part else ["mlp"] if quick else list(MODELS)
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
    (file,) = state.glob("*-compress/model.safetensors")
    rows = pa.ipc.open_file(str(file.parent / "results" / "sizes.arrow")).read_all().to_pylist()
    source = rows[0]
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
    reloaded = _compute_test_accuracy(spec["task"], ripieno.load(outcome.run, state=state))
    if abs(reloaded - outcome.metrics["test_accuracy"]) > 1e-6:
        raise SystemExit(
            f"{name} reports an accuracy of {outcome.metrics['test_accuracy']}, but its file has {reloaded}"
        )


@torch.no_grad()
def _compute_test_accuracy(task: str, model: torch.nn.Module) -> float:
    context, state = Context(load_task(task), 0), MetricState()
    for size, batch in context.batches(Split.TEST, torch.arange(context.samples(Split.TEST))):
        state.add(context.task.metrics(model, batch), size)
    return state.means()["accuracy"]
