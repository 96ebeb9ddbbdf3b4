"""The table, plots, nested MLflow runs and summary of a search over a function or command."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from shutil import rmtree

from ripieno._shared.warning_kinds import Warn, WarningText
from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.tensor_store.saved_checkpoints import CheckpointReplaced, copy_saved_checkpoint
from ripieno.orchestrator.records.trial_table_rows import TRIALS, TrialRow
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.search.ended_trials import build_trial_run
from ripieno.orchestrator.search.failed_leaders import find_failed_leaders, summarize_failed_leaders, tag_failed_leaders
from ripieno.orchestrator.search.strategy.objective_function_search import ObjectiveTrials
from ripieno.orchestrator.search.strategy.search_limits import warn_of_failed_majority
from ripieno.orchestrator.search.strategy.trial_records import Status, count_causes
from ripieno.orchestrator.search.trial_settings_and_results import (
    build_trial_row,
    format_config,
    get_search_section,
    summarize_front,
)
from ripieno.orchestrator.search.trials.kept_state import STATE_FOLDER
from ripieno.orchestrator.search.trials.trial_files import FILES
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.failure_tags import tag_failed_trials

RESULT_MODULES = (
    "ripieno.orchestrator.search.results.tables",
    "matplotlib.figure",
    "matplotlib.backends.backend_agg",
    "sklearn.ensemble",  # for the importances
)


def list_warnings(strategy: Strategy) -> Sequence[WarningText]:
    assert isinstance(strategy, ObjectiveTrials)
    return strategy.progress.warnings


def write_objective_results(finished: FinishedRun) -> Results:
    """Write the table and the plots of a search that is done or has failed."""
    from ripieno.orchestrator.search.results.tables import (
        SearchObjectives,
        estimate_importance,
        write_importance,
        write_trial_files,
    )
    from ripieno.orchestrator.search.results.trial_file_delivery import deliver_trial_files

    strategy, search, folder = finished.strategy, get_search_section(finished.spec), finished.files.results
    assert isinstance(strategy, ObjectiveTrials)
    state, rows = strategy.progress, _build_rows(strategy, search.keep)
    folder.mkdir(exist_ok=True)
    best = sorted((row for row in rows if row.rank), key=lambda row: row.rank or 0)
    lost = []
    for row in best:
        if saved := state.checkpoints.get(row.trial):
            target = finished.files.locate_trial_checkpoint(row.trial)
            try:
                copy_saved_checkpoint(finished.spec.storage, finished.files, saved.ref, target)
            except CheckpointReplaced:
                if not target.is_dir():  # otherwise an engine was killed after it had written the results
                    lost.append(
                        Warn.RECOVERED.row(f"the checkpoint of trial {row.trial} is missing from the run's values")
                    )
    if state.kept_state and search.pickled:
        with suppress(CheckpointReplaced):  # the script's call then warns of the empty folder
            (folder / STATE_FOLDER).mkdir(exist_ok=True)
            copy_saved_checkpoint(finished.spec.storage, finished.files, state.kept_state, folder / STATE_FOLDER)
    objectives = SearchObjectives(search.metric, search.direction, search.objectives)
    write_trial_files(rows, objectives, best[0].trial if best else -1, folder)
    write_importance(estimate_importance(search, list(state.trials.values())), folder)
    tracked = [] if finished.spec.tracking.trial_runs == "none" else best
    children = [build_trial_run(strategy, row.trial, is_kept=True) for row in tracked]
    trials_folder = finished.files.path / "trials"
    tags = tag_failed_trials({row.trial: row.cause for row in rows if row.status != Status.STOPPED})
    summary = [*_summarize_trials(strategy, rows), *lost]
    if not search.has_metric:
        summary.append(("chosen", "none, because the sweep has no metric. The table has the logged metrics"))
    elif best:
        chosen = best[0]
        leaders = find_failed_leaders(state.trials, chosen.trial, search.direction)
        tags |= {"ripieno.chosen_trial": str(chosen.trial), "ripieno.chosen": json.dumps(chosen.config)}
        tags |= tag_failed_leaders(leaders)
        summary += _summarize_choice(rows, chosen, search.metric, trials_folder / str(chosen.trial))
        summary += _summarize_confirmation(strategy)
        summary += summarize_failed_leaders(leaders)
    if search.command and strategy.finished:
        winner = best[0].trial if best and search.has_metric else None
        try:
            summary += _summarize_files(deliver_trial_files(finished.files, Path.cwd(), winner), winner)
        except OSError as error:
            where = f"They are in trials/NUMBER/{FILES} in the run's folder"
            summary.append(Warn.DELAYED.row(f"the trials' files cannot be copied to the project: {error}. {where}"))
    elif strategy.finished:
        rmtree(finished.files.work, ignore_errors=True)
    return Results(
        children,
        tags,
        [*summary, *describe_sweep_seed(finished.spec), ("table", f"results/{TRIALS} in the run's folder")],
    )


def describe_sweep_seed(spec: Spec) -> Pairs:
    """Return a row on how to get new values, which W&B draws for each sweep."""
    search = get_search_section(spec)
    if search.wandb is None or search.method.name == "grid" or search.extends:
        return []
    fix = f"pass --set seed={spec.seed + 1} or --set search.extends=RUN"
    return [("seed", f"{spec.seed}, so each run of this sweep draws the same random values. For new ones, {fix}")]


def _build_rows(strategy: ObjectiveTrials, keep: int) -> list[TrialRow]:
    ranks = {number: rank for rank, number in enumerate(strategy.list_best(keep), start=1)}
    return build_objective_rows(strategy, strategy.progress.trials, ranks)


def build_objective_rows(
    strategy: ObjectiveTrials, numbers: Iterable[int], ranks: Mapping[int, int] = {}
) -> list[TrialRow]:
    """Return the rows of some trials."""
    state = strategy.progress
    trials = {number: state.trials[number] for number in numbers}
    means = strategy.average_seeds(trials)
    return [
        build_trial_row(
            number,
            trial,
            strategy.settings.mode,
            means.get(number),
            rank=ranks.get(number),
            config=trial.config,
            objectives={name: trial.measured.get(name) for name in strategy.settings.objectives},
            on_front=number in state.front,
            metrics=trial.others,
            distributions=trial.distributions,
            attributes=trial.attributes,
            optuna=trial.optuna,
            is_infeasible=trial.is_infeasible,
            repeats=trial.repeats,
        )
        for number, trial in trials.items()
    ]


def _summarize_trials(strategy: ObjectiveTrials, rows: Sequence[TrialRow]) -> Pairs:
    state = strategy.progress
    counts = ", ".join(f"{count:,} {status}" for status, count in sorted(Counter(row.status for row in rows).items()))
    causes = count_causes(state.trials.values(), (Status.FAILED, Status.DIVERGED))
    if infeasible := sum(row.is_infeasible for row in rows):
        counts += f"; {infeasible:,} violate a constraint"
    if strategy.settings.earlier:
        counts += f"; {len(rows) - len(strategy.settings.earlier):,} of them new"
    return [
        ("trials", f"{len(rows):,}: {counts}{f'; ended by {state.ended_by}' if state.ended_by else ''}"),
        *(("" if number else "failed trials", cause) for number, cause in enumerate(causes)),
        *warn_of_failed_majority([row.status for row in rows]),
    ]


def _summarize_confirmation(strategy: ObjectiveTrials) -> Pairs:
    state, means = strategy.progress, strategy.confirmed_scores
    finalists = [] if strategy.steering.skips_confirmation else state.finalists
    summary: list[tuple[str, str]] = []
    for finalist in finalists:
        result = "no mean, because not all finished"
        if finalist.trial in means:
            result = f"mean {strategy.settings.metric} {strategy.to_value(means[finalist.trial]):.4g}"
        repeats = f"repeated as {finalist.repeats[0]} to {finalist.repeats[-1]}"
        summary.append(("" if summary else "confirmation", f"trial {finalist.trial}, {repeats}: {result}"))
    if means and all(len({state.trials[n].score for n in finalist.repeats}) == 1 for finalist in finalists):
        fix = "If your code sets its own seed, take it from ripieno.get_trial().seed or $RIPIENO_SEED"
        summary.append(Warn.AS_WRITTEN.row(f"all seeds of search.confirm gave the same results. {fix}"))
    return summary


def _summarize_files(names: list[str], winner: int | None) -> list[tuple[str, str]]:
    """Name the files that several trials have written. A table that they append to lacks the others' rows."""
    if not names:
        return []
    shown = ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
    version = "no trial's" if winner is None else "only the chosen trial's"
    others = f"Each trial's is in trials/NUMBER/{FILES}. For a common file, use search.shared_files"
    return [("your folder", f"has {version} {shown}. {others}")]


def _summarize_choice(rows: Sequence[TrialRow], chosen: TrialRow, metric: str, folder: Path) -> Pairs:
    value = f"{chosen.value:.4g}" if chosen.mean is None else f"{chosen.mean:.4g}, mean over its seeds"
    summary = [("chosen", f"trial {chosen.trial}, {metric} {value}"), ("", format_config(chosen.config))]
    if any(folder.glob("*")):
        summary.append(("its files", f"trials/{chosen.trial} in the run's folder"))
    values = [row.value for row in rows if row.value is not None]
    if len(values) > 1 and len(set(values)) == 1:
        why = f"all {len(values):,} trials have the same {metric}; check that the hyperparameters reach your code"
        summary.append(Warn.AS_WRITTEN.row(why))
    return [*summary, *summarize_front(rows, metric)]
