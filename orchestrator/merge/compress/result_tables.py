"""Result files and summary of a `compress` run: the candidates, and the layers of the chosen model."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from math import isnan, nan, prod
from typing import Any

import msgspec
import pyarrow as pa

from ripieno.orchestrator.merge.compress.charts import chart_layers, chart_sizes
from ripieno.orchestrator.merge.compress.compressed_model_selection import SOURCE, Compression, Entry
from ripieno.orchestrator.merge.compress.preflight_checks import get_section
from ripieno.orchestrator.merge.strategy.merge_settings import format_method_label
from ripieno.orchestrator.runtime.result_files.arrow_tables import write_arrow
from ripieno.orchestrator.runtime.result_files.model_lineage import build_start_lineage
from ripieno.orchestrator.runtime.result_files.png_charts import draw_charts
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Results
from ripieno.orchestrator.text_formatting import format_metric
from ripieno.trainers.model_compression.method_interface import PHASES
from ripieno.trainers.model_compression.method_registry import BUILT_IN
from ripieno.trainers.weights.compressed_model_file import COMPRESSED, CompressedModel

MAX_CANDIDATES_SHOWN = 12
WITH_BASE = "the adapter with its base model"


def write_results(finished: FinishedRun) -> Results:
    """Write sizes.arrow and, if a candidate was chosen, layers.arrow, each with a plot."""
    strategy, folder = finished.strategy, finished.files.results
    assert isinstance(strategy, Compression)
    settings, rows = strategy.settings, _build_rows(strategy)
    bound = rows[SOURCE]["value"] + (settings.max_loss if settings.mode == "min" else -settings.max_loss)
    table = pa.Table.from_pylist(rows, metadata={"metric": settings.metric, "bound": repr(bound)})
    folder.mkdir(exist_ok=True)
    write_arrow(table, folder / "sizes.arrow")
    draw_charts(chart_sizes(table), folder / "sizes.png")
    if strategy.state.chosen != SOURCE:
        model = CompressedModel(finished.values.get(strategy.chosen.file)[COMPRESSED], str(finished.files.model))
        layers = pa.Table.from_pylist([*_describe_layers(model)])
        write_arrow(layers, folder / "layers.arrow")
        draw_charts(chart_layers(layers), folder / "layers.png")
    lineage = build_start_lineage(finished, get_section(finished.spec).start)
    tags = {**lineage.tags, "ripieno.compression": rows[strategy.state.chosen]["label"]}
    tags["ripieno.compression_ratio"] = f"{strategy.source.size_bytes / strategy.chosen.size_bytes:.1f}"
    if strategy.state.adapter_bytes:
        tags["ripieno.compression_baseline"] = WITH_BASE
    return Results(tags=tags, rows=[*_summarize(strategy, rows)], parents=lineage.parents)


def _build_rows(strategy: Compression) -> list[dict[str, Any]]:
    """Return a row for the source and each candidate. `loss` is what `max_loss` bounds."""
    entries = strategy.state.entries
    names = list(dict.fromkeys(name for entry in entries for name in entry.metrics))
    return [
        {
            "number": number,
            "label": _format_label(methods) or "uncompressed",
            "methods": json.dumps(methods),
            "status": _get_status(strategy, entry),
            "size_bytes": entry.size_bytes or None,
            "value": entry.metrics.get(f"validation_{strategy.settings.metric}", nan),
            "loss": strategy.compute_loss(entry),
            **{name: entry.metrics.get(name) for name in names},
            "failure": entry.failure,
        }
        for number, (methods, entry) in enumerate(zip(({}, *strategy.settings.candidates), entries, strict=True))
    ]


def _format_label(methods: Mapping[str, Mapping[str, Any]]) -> str:
    """Join the methods: plug-ins, which may not be installed here, and then the built-in ones as they ran."""
    order = {method.name: (PHASES.index(method.phase), index) for index, method in enumerate(BUILT_IN)}
    names = sorted(methods, key=lambda name: order.get(name, (-1, 0)))
    return " + ".join(format_method_label(name.rpartition(":")[2], methods[name]) for name in names)


def _get_status(strategy: Compression, entry: Entry) -> str:
    if entry is strategy.source:
        return "source"
    if entry is strategy.chosen:
        return "chosen"
    if entry.failure:
        return "failed"
    return "within max_loss" if strategy.is_within_bound(entry) else "beyond max_loss"


def _describe_layers(model: CompressedModel) -> Iterator[dict[str, Any]]:
    for name, tensor in model.packed.items():
        if len(tensor.shape) >= 2 and 0 not in tensor.shape:
            yield {
                "name": name,
                "shape": list(tensor.shape),
                "elements": prod(tensor.shape),
                "factors": [list(factor.shape) for factor in tensor.factors],
                "size_bytes": len(msgspec.msgpack.encode(tensor)),
            }


def _summarize(strategy: Compression, rows: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield the candidates nearest in size to the chosen model, the failures, the two models and the verdict."""
    source, chosen = strategy.source, strategy.chosen
    built = [row for row in rows[1:] if not row["failure"]]
    shown = sorted(built, key=lambda row: abs(row["size_bytes"] - chosen.size_bytes))[:MAX_CANDIDATES_SHOWN]
    for index, row in enumerate(sorted(shown, key=lambda row: row["size_bytes"])):
        note = "" if row["status"] == "within max_loss" else f" ({row['status']})"
        text = f"#{row['number']} {row['size_bytes']:,} bytes, {row['value']:.4g}: {row['label']}{note}"
        yield "" if index else "candidates", text
    failed = [row for row in rows if row["failure"]][:MAX_CANDIDATES_SHOWN]
    yield from (("failed", f"#{row['number']} {row['label']}: {row['failure']}") for row in failed)
    if left_out := len(rows) - 1 - len(shown) - len(failed):
        yield "", f"and {left_out} more in results/sizes.arrow"
    yield "before", _format_entry(source)
    if adapter_bytes := strategy.state.adapter_bytes:
        yield (
            "adapter",
            f"about {adapter_bytes:,} bytes without the base model; all other sizes shown include the base model",
        )
    metric, max_loss = strategy.settings.metric, strategy.settings.max_loss
    if chosen is source:
        why = f"no smaller candidate has a validation {metric} within {max_loss:g} of the original model's"
        yield (
            "source kept",
            f"the model is left uncompressed: {why}. Raise compress.max_loss, or try milder compression",
        )
        return
    yield "after", _format_entry(chosen)
    losses = {split: strategy.compute_loss(chosen, split) for split in chosen.splits}
    changes = " and ".join(
        f"{abs(loss):.3g} {'better' if loss < 0 else 'worse'} on {split} data" if loss else f"equal on {split} data"
        for split, loss in losses.items()
        if not isnan(loss)
    )
    baseline = f" than {WITH_BASE}" if adapter_bytes else ""
    yield "", f"the file is {source.size_bytes / chosen.size_bytes:.1f} times smaller{baseline}; {metric} is {changes}"


def _format_entry(entry: Entry) -> str:
    metrics = (format_metric(name, value) for name, value in sorted(entry.metrics.items(), reverse=True))
    return ", ".join((f"{entry.size_bytes:,} bytes", *metrics))
