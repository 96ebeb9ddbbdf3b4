"""What a search leaves: the table of its trials, a picture, the best models, and a nested run for each of these."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from orchestrator.core.records import Json, Ref
from orchestrator.results.finished import Finished, Results
from orchestrator.results.front_picture import draw_front
from orchestrator.results.kept_trials import as_residuals
from orchestrator.results.parallel_picture import draw_parallel
from orchestrator.results.search_picture import draw_search
from orchestrator.results.trial_rows import TRIALS, TrialRow, json_text, write_table
from orchestrator.tracking import Child, ModelFiles
from orchestrator.workers.local import arguments_of


@dataclass(frozen=True, slots=True)
class Best:
    """One of the best trials, with its weights, after so many epochs, and the arguments of the task's `model()` that
    they fit."""

    row: TrialRow
    epochs: float
    weights: Ref
    arguments: Mapping[str, Json]


@dataclass(frozen=True, slots=True)
class Judged:
    """metric: of the task. mode: "max" or "min". objectives: the further ones, with their modes."""

    metric: str
    mode: str
    objectives: Mapping[str, str] = field(default_factory=dict)


def write_search(
    finished: Finished, rows: Sequence[TrialRow], best: Sequence[Best], judged: Judged, chosen: int
) -> Results:
    """Writes all of it; the best trials are nested runs, the best first, with their models where these are whole.

    rows: every trial. best: the best first. chosen: the trial that the search came to.
    """
    files = finished.files
    files.results.mkdir(exist_ok=True)
    write_table(rows, files.results / TRIALS)
    kept = _kept(finished, best, judged)
    draw_search(rows, judged.metric, judged.mode, chosen, files.results / "trials.png")
    draw_parallel(rows, judged.metric, judged.mode, chosen, files.results / "parameters.png")
    if judged.objectives:
        draw_front(rows, judged.metric, list(judged.objectives), chosen, files.results / "front.png")
    return kept


def _kept(finished: Finished, best: Sequence[Best], judged: Judged) -> Results:
    """Writes their models, as <rank from 01>-trial-<number>."""
    files, search = finished.files, finished.spec.search
    assert search is not None
    files.models.mkdir(exist_ok=True)
    written = [files.models / f"{rank:02d}-trial-{one.row.trial}.safetensors" for rank, one in enumerate(best, start=1)]
    for trial, file in zip(best, written, strict=True):
        finished.local.save_model(finished.values.get(trial.weights), trial.arguments, file)
    told = as_residuals(written, search.residuals.share) if search.residuals and len(written) > 1 else ()
    models = [
        ModelFiles(file, finished.spec.task, arguments_of(file), files.example) if file.exists() else None
        for file in written
    ]
    return Results([_child(trial, judged, model) for trial, model in zip(best, models, strict=True)], rows=told)


def _child(trial: Best, judged: Judged, model: ModelFiles | None) -> Child:
    """Its curve; and where its best weights are not its last, their figures at the end, for they are its model's."""
    row, name = trial.row, f"validation_{judged.metric}"
    points = list(row.points)
    if row.value is not None and points[-1:] != [(trial.epochs, row.value)]:
        points.append((trial.epochs, row.value))
    steps = list(enumerate(points, start=1))
    metrics = [(name, value, step) for step, (_, value) in steps]
    metrics += [("epochs", epochs, step) for step, (epochs, _) in steps]
    return Child(
        key=f"trial-{row.trial}",
        name=f"trial {row.trial}",
        params={"status": row.status, **{parameter: json_text(value) for parameter, value in row.config.items()}},
        metrics=metrics,
        started_s=row.began_s,
        ended_s=row.ended_s,
        model=model,
    )
