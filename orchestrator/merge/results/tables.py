"""Result files of a merge: the candidates' table and plot, diagnostics, and a manifest of the merged model."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isnan, nan
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import pyarrow as pa

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import GIVEN, Ref
from ripieno.orchestrator.engine.spaces.trial_score import Mode, to_score
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.merge.results.charts import chart_candidates, chart_cosines
from ripieno.orchestrator.merge.results.chosen_method import CHOSEN_ROW, SOURCE_ROW
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.merge.strategy.candidate_model import ENSEMBLING_METHODS, MergeEntry
from ripieno.orchestrator.merge.strategy.merge_settings import NEGATIVE_FLIPS
from ripieno.orchestrator.merge.strategy.model_similarity_diagnostics import AFTER, BEFORE, COSINES
from ripieno.orchestrator.records.summary.run_outcome_types import SUBJECT_ROW
from ripieno.orchestrator.runtime.models.model_reference_resolution import MLFLOW, WINNER
from ripieno.orchestrator.runtime.result_files.arrow_tables import write_arrow
from ripieno.orchestrator.runtime.result_files.model_lineage import Lineage, LocatedRun, build_lineage
from ripieno.orchestrator.runtime.result_files.png_charts import draw_charts
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.spec.merge_section import SourceFile
from ripieno.orchestrator.text_formatting import format_metric, format_number
from ripieno.trainers import fingerprint
from ripieno.trainers.training.checkpoint_alignment import ORIGIN

MAX_CANDIDATES_SHOWN = 12
"""Maximum number of candidates printed, best first. The table has all of them."""

OUT_OF_FOLD = "on samples held out from fitting"
"""The remark on a value that differs from the model's metric on the whole validation split."""

AVERAGING_METHODS = frozenset({"uniform", "greedy_soup", "git_re_basin"})
"""Methods whose candidates are the mean of their sources."""


@dataclass(frozen=True, slots=True)
class SelectionMetric:
    """The selection metric and its direction."""

    metric: str
    mode: Mode

    def score(self, value: float) -> float:
        """Convert a value to a score where higher is better. Non-finite values score lowest."""
        return to_score(value, self.mode)


def write_results(finished: FinishedRun) -> Results:
    """Write merge.json, and tables and plots of the candidates, per-class accuracy and source similarity."""
    strategy, merge = finished.strategy, finished.spec.merge
    assert isinstance(strategy, MergeStrategy)
    assert merge is not None
    chosen, source = strategy.chosen, strategy.best_source
    assert chosen is not None
    assert source is not None
    selection = SelectionMetric(merge.metric, merge.direction)
    rows = [
        *(_build_row("source", entry, selection, {}, best=entry is source) for entry in strategy.sources),
        *(
            _build_row("candidate", entry, selection, _compute_barrier(strategy, entry), best=entry is chosen)
            for entry in strategy.candidates
        ),
    ]
    if (equal := strategy.equal_weights) is not None and equal.is_baseline:
        rows.append(_build_row("baseline", equal, selection, _compute_barrier(strategy, equal), best=False))
    folder = finished.files.results
    folder.mkdir(exist_ok=True)
    table = build_merge_table(rows).replace_schema_metadata({"metric": selection.metric, "mode": selection.mode})
    write_arrow(table, folder / "candidates.arrow")
    draw_charts(chart_candidates(table), folder / "candidates.png")
    write_cosines(strategy, finished.values, folder)
    flips = write_classes(strategy, finished.values, folder / "classes.arrow")
    manifest = {**_build_manifest(finished, strategy, chosen), "flips": None if flips is None else flips._asdict()}
    write_durably(folder / "merge.json", [json.dumps(manifest, indent=1).encode()])
    lineage = find_source_lineage(finished)
    printed = _summarize(rows, strategy, selection, flips)
    return Results(tags=lineage.tags, rows=printed, parents=lineage.parents)


def find_source_lineage(run: LocatedRun) -> Lineage:
    """Return the known runs that produced a merge's sources."""
    assert run.spec.merge is not None
    files = [file for file in run.spec.merge.sources if isinstance(file, SourceFile)]
    external = [file.name.removeprefix(MLFLOW) for file in files if file.name.startswith(MLFLOW)]
    return build_lineage(run, [(file.run, file.name) for file in files if file.run], external)


def _compute_barrier(strategy: MergeStrategy, entry: MergeEntry) -> Mapping[str, float]:
    """Return the loss barrier: the averaged model's loss minus the mean loss of its sources.

    A negative barrier means that the sources share a basin.
    Source: Frankle et al. 2020, arXiv:1912.05671, for the midpoint of two models.
    """
    losses = [strategy.sources[member].metrics["validation"].get("loss", nan) for member in entry.members]
    if entry.recipe not in AVERAGING_METHODS or not entry.is_evaluated or len(losses) < 2 or any(map(isnan, losses)):
        return {}
    return {"barrier": entry.metrics["validation"]["loss"] - mean(losses)}


def _build_row(
    kind: str, entry: MergeEntry, selection: SelectionMetric, extra: Mapping[str, float], *, best: bool
) -> MergeRow:
    value, note, metrics = entry.value(selection.metric), entry.note, {**entry.split_metrics, **extra}
    if NEGATIVE_FLIPS in entry.selection_metrics:
        note = f"{note}{', ' * bool(note)}{entry.selection_metrics[NEGATIVE_FLIPS]:.1%} negative flips"
    if not entry.is_evaluated:  # evaluated on a subset, so not comparable with the other values
        value, note = nan, f"{note}, {format_metric(selection.metric, value)} on that subset"
    return MergeRow(
        kind, entry.label, entry.recipe, entry.options, entry.members, best, value, metrics, note, entry.is_evaluated
    )


def _summarize(
    rows: Sequence[MergeRow], strategy: MergeStrategy, selection: SelectionMetric, flips: Flips | None
) -> Pairs:
    """Return summary rows: the best candidates, then the best source, equal weights and the result."""
    chosen, source = strategy.chosen, strategy.best_source
    assert chosen is not None
    assert source is not None
    candidates = sorted((row for row in rows if row.kind == "candidate"), key=lambda row: -selection.score(row.value))
    shown = min(MAX_CANDIDATES_SHOWN, sum(row.judged for row in candidates))
    left_out = len(candidates) - shown
    listed = []
    if len(candidates) > 1:
        is_cross_fitted = any(entry.cross_fitted for entry in strategy.candidates)
        listed.append(("candidates", f"by validation {selection.metric}" + f", {OUT_OF_FOLD}" * is_cross_fitted))
        listed += [
            ("", f"{row.value:.4g} {row.label}" + (f": {row.note}" if row.note else "")) for row in candidates[:shown]
        ]
    overflow = [("", f"and {left_out} more in results/candidates.arrow")] if left_out > 0 else []
    compared = {SOURCE_ROW: source, "equal weights": strategy.equal_weights, CHOSEN_ROW: chosen}
    remarks = {SOURCE_ROW: " (the best source)"}
    ends = [
        (name, f"{entry.label}{remarks.get(name, '')}: {_format_metrics(entry)}")
        for name, entry in compared.items()
        if entry is not None
    ]
    failure = strategy.state.equal_weights_failure
    return [
        (SUBJECT_ROW, _describe_chosen(chosen, with_note=not listed)),
        *listed,
        *overflow,
        *ends,
        *([Warn.RECOVERED.row(f"equal weights are left out, because {failure}")] if failure else []),
        *_describe_flips(flips),
        *_suggest_equal_weights(strategy, chosen),
        *_describe_cost(chosen),
        ("verdict", _format_verdict(strategy, source, chosen, selection) + _mention_winners(strategy, selection)),
    ]


def _describe_chosen(chosen: MergeEntry, *, with_note: bool) -> str:
    note = f" ({chosen.note})" if chosen.note and with_note else ""
    is_fitted = chosen.cross_fitted and chosen.recipe != "best_source" and not chosen.has_equal_weights
    return chosen.label + note + (", fitted to the validation data" if is_fitted else "")


def _format_verdict(strategy: MergeStrategy, source: MergeEntry, chosen: MergeEntry, selection: SelectionMetric) -> str:
    if chosen.recipe == "best_source":
        return "no merged model is better on held-out validation data, so the result is the best source"
    if chosen.recipe == "greedy_soup" and len(chosen.members) == 1:
        return _describe_single_soup(strategy, chosen)
    score = strategy.settings.score
    is_worse = score(chosen.selection_metrics) < score(source.selection_metrics)
    comparison = "better than" if strategy.is_better else "worse than" if is_worse else "no better than"
    ours = format_metric(f"validation {selection.metric}", chosen.value(selection.metric))
    if chosen.cross_fitted:
        ours += f" {OUT_OF_FOLD}"
    theirs = format_number(source.value(selection.metric))
    return f"the merged model is {comparison} the best source: {ours}, against {theirs}"


def _mention_winners(strategy: MergeStrategy, selection: SelectionMetric) -> str:
    """Return the end of the verdict, with the score of each search's winner among the sources."""
    winners = (source for source in strategy.sources if source.label.endswith(f"/{WINNER}"))
    return "".join(f"; {winner.label} has {format_number(winner.value(selection.metric))}" for winner in winners)


def _describe_single_soup(strategy: MergeStrategy, soup: MergeEntry) -> str:
    """Say that nothing was merged, and name the methods that can still gain, unless they were tried."""
    source = strategy.sources[soup.members[0]].label
    text = f"the soup kept only {source}, so the result is that model, unchanged"
    if any(choice.recipe in ENSEMBLING_METHODS for choice in strategy.settings.methods):
        return text
    return (
        f"{text}. For classification or regression, an ensemble often gains where a soup does not: set merge.method "
        "to {ensemble: {weights: auto}}, or to distill for a single model"
    )


def _describe_cost(chosen: MergeEntry) -> Pairs:
    if chosen.recipe != "ensemble":
        return []
    return [("serving cost", f"{len(chosen.members)} forward passes per prediction")]


def _suggest_equal_weights(strategy: MergeStrategy, chosen: MergeEntry) -> Pairs:
    """Return a hint if equal weights would have won as a candidate."""
    equal = strategy.equal_weights
    score = strategy.settings.score
    if equal is None or score(equal.selection_metrics) <= score(chosen.selection_metrics):
        return []
    fix = "set the ensemble's weights to auto" if equal.recipe == "ensemble" else "add uniform to merge.method"
    if chosen.recipe == "distill":
        return [("", "the ensemble scores better than its student; if you can serve all sources, use ensemble")]
    return [("", f"equal weights score better on validation data; to let the run choose them, {fix}")]


def _describe_flips(flips: Flips | None) -> Pairs:
    if flips is None or flips == (0, 0):
        return []
    fixed = f"the merged model is newly right on {flips.gained:.1%} of the test samples"
    return [("", f"{fixed} and newly wrong on {flips.lost:.1%}")]


def _format_metrics(entry: MergeEntry) -> str:
    return ", ".join(format_metric(name, value) for name, value in sorted(entry.split_metrics.items(), reverse=True))


def _build_manifest(finished: FinishedRun, strategy: MergeStrategy, chosen: MergeEntry) -> Mapping[str, Any]:
    """Describe how the model was made, with the hashes of its sources."""
    merge = finished.spec.merge
    assert merge is not None
    files = [file for file in merge.sources if isinstance(file, SourceFile)]
    sources: list[Mapping[str, Any]] = [
        {
            "name": entry.label,
            "weights_sha256": _hash_source(finished, number) if files else "",
            **(_describe_source(files[number]) if files else {}),
        }
        for number, entry in enumerate(strategy.sources)
    ]
    return {
        "run": finished.files.run,
        "chosen": chosen.label,
        "recipe": chosen.recipe,
        "options": chosen.options,
        "members": [strategy.sources[member].label for member in chosen.members],
        "model": chosen.arguments,
        "weights_sha256": fingerprint(finished.values.get(chosen.weights)),
        "sources": sources,
        "base": (merge.base.origin or merge.base).path
        if isinstance(merge.base, SourceFile)
        else ("trained here" if not files else None),
        "metrics": chosen.metrics,
        "alternatives": {
            name: {"label": entry.label, "metrics": entry.metrics} for name, entry in strategy.alternatives.items()
        },
    }


def _describe_source(file: SourceFile) -> Mapping[str, Any]:
    place = file.origin.model_dump() if file.origin else {"path": file.path}
    return {**place, "run": file.run, "model": file.model}


def _hash_source(finished: FinishedRun, number: int) -> str:
    """Hash the run's stored copy of a source."""
    stored = finished.values.get(Ref(f"{GIVEN}source.{number}"))
    return fingerprint({name: tensor for name, tensor in stored.items() if name != ORIGIN})


@dataclass(frozen=True, slots=True)
class MergeRow:
    """One source or candidate.

    Attributes:
        kind: "source", "candidate", or "baseline" for equal weights that were not a candidate.
        members: Indices of the sources that it combines.
        best: True for the best row of its kind.
        value: Value of the selection metric.
        figures: All metrics, as `<split>_<name>`. Averaging methods also have `barrier`.
        judged: True if evaluated on all validation data. A candidate that a search dropped early has no value.
    """

    kind: str
    label: str
    recipe: str
    options: Mapping[str, Any]
    members: Sequence[int]
    best: bool
    value: float
    figures: Mapping[str, float]
    note: str
    judged: bool


def build_merge_table(rows: Sequence[MergeRow]) -> pa.Table:
    """Build a table with options as JSON and one column per metric, null where not measured."""
    names = list(dict.fromkeys(name for row in rows for name in row.figures))
    columns: dict[str, Any] = {
        "kind": pa.array([row.kind for row in rows], pa.string()),
        "label": pa.array([row.label for row in rows], pa.string()),
        "recipe": pa.array([row.recipe for row in rows], pa.string()),
        "options": pa.array([json.dumps(row.options) for row in rows], pa.string()),
        "members": pa.array([list(row.members) for row in rows], pa.list_(pa.int64())),
        "best": pa.array([row.best for row in rows], pa.bool_()),
        "value": pa.array([row.value for row in rows], pa.float64()),
        **{name: pa.array([row.figures.get(name) for row in rows], pa.float64()) for name in names},
        "note": pa.array([row.note for row in rows], pa.string()),
    }
    return pa.table(columns)


class Flips(NamedTuple):
    """Fractions of test samples that the merge gets wrong but the best source right (`lost`), and vice versa.

    Source: Yan et al. 2021, arXiv:2011.09161, where `lost` is the negative flip rate.
    """

    lost: float
    gained: float


def write_classes(strategy: MergeStrategy, values: Values, file: Path) -> Flips | None:
    """Write the per-class test accuracy of the best source and of the merge.

    Return the flips, or None if the task is not classification or has no test data.
    """
    predictions = [
        values.get(strategy.diagnostic_outputs[name]) for name in (BEFORE, AFTER) if name in strategy.diagnostic_outputs
    ]
    if len(predictions) < 2:
        return None
    targets = predictions[0]["targets"]
    before, after = (prediction["probabilities"].argmax(dim=1) == targets for prediction in predictions)
    classes, class_indices = targets.unique(return_inverse=True)
    counts = class_indices.bincount(minlength=len(classes))
    shares = [class_indices.bincount(right.double(), minlength=len(classes)) / counts for right in (before, after)]
    columns = {
        "class": pa.array(classes.tolist(), pa.int64()),
        "samples": pa.array(counts.tolist(), pa.int64()),
        "best_source": pa.array(shares[0].tolist(), pa.float64()),
        "merge": pa.array(shares[1].tolist(), pa.float64()),
    }
    write_arrow(pa.table(columns), file)
    return Flips(float((before & ~after).double().mean()), float((after & ~before).double().mean()))


def write_cosines(strategy: MergeStrategy, values: Values, folder: Path) -> None:
    """Write cosines.arrow, one row per pair of sources, and cosines.png, unless the architectures differ."""
    if COSINES not in strategy.diagnostic_outputs:
        return
    cosines = values.get(strategy.diagnostic_outputs[COSINES])["cosines"]
    names = [entry.label for entry in strategy.sources[: len(cosines)]]
    pairs = [(first, other) for first in range(len(names)) for other in range(len(names))]
    columns = {
        "source": pa.array([names[first] for first, _ in pairs], pa.string()),
        "other": pa.array([names[other] for _, other in pairs], pa.string()),
        "cosine": pa.array(cosines.flatten().tolist(), pa.float64()),
    }
    table = pa.table(columns, metadata={"compared": "task vectors" if strategy.state.sources.base else "weights"})
    write_arrow(table, folder / "cosines.arrow")
    draw_charts(chart_cosines(table), folder / "cosines.png")
