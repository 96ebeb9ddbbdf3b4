"""The `merge` verb."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.core.messages import WORKER, Json
from ripieno.orchestrator.merge.preflight_checks import check_merge, plan_dry_run
from ripieno.orchestrator.merge.results.chosen_method import describe_chosen_method
from ripieno.orchestrator.merge.spec_validation import validate_merge
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings, MethodChoice, Parents, format_method_label
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.run_profile import RunProfile
from ripieno.orchestrator.runtime.verb.verb_interface import Verb, plan_evaluation
from ripieno.orchestrator.spec import Merge, Spec
from ripieno.orchestrator.spec.merge_section import Parents as ParentsSection
from ripieno.orchestrator.spec.merge_section import SourceFile
from ripieno.orchestrator.text_formatting import format_count
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import Full
from ripieno.trainers.models.reserved_kwarg_names import strip_freeze_patterns
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.training_loop_options import LoopOptions, encode_options


def _get_section(spec: Spec) -> Merge:
    assert spec.merge is not None
    return spec.merge


def _build_strategy(spec: Spec) -> MergeStrategy:
    """Build the strategy from a resolved spec, in which every source is a file."""
    merge = _get_section(spec)
    files = [source for source in merge.sources if isinstance(source, SourceFile)]
    assert len(files) == len(merge.sources), "a resolved spec has only file sources"
    return MergeStrategy(
        MergeSettings(
            methods=[MethodChoice(name, options) for name, options in merge.grid],
            sources=[(file.name, file.model or {}) for file in files],
            with_base=merge.base is not None,
            parents=None if merge.parents is None else _build_parents(merge.parents),
            metric=merge.metric,
            mode=merge.direction,
            model=merge.build_arguments,
            trials=merge.trials,
            seed=spec.seed,
            negative_flips=merge.negative_flips,
            unaveraged=[number for number, file in enumerate(files) if not file.averaged],
            converted=_list_converted(merge, files),
        )
    )


def _list_converted(merge: Merge, files: Sequence[SourceFile]) -> dict[str, Mapping[str, Any]]:
    """Return the arguments of the inputs whose weights go into a model with other arguments."""
    inputs = {f"source.{number}": file for number, file in enumerate(files) if file.averaged}
    inputs |= {"base": merge.base} if isinstance(merge.base, SourceFile) else {}
    return {
        name: file.model or {}
        for name, file in inputs.items()
        if merge.merges_weights and strip_freeze_patterns(file.model or {}) != strip_freeze_patterns(merge.model)
    }


def _build_parents(parents: ParentsSection) -> Parents:
    training: dict[str, Any] = {
        "batch_size": parents.batch_size,  # the order of these keys is hashed into stored runs
        "drop_last": parents.drop_last,
        "optimizer": parents.optimizer.settings,
        **encode_options(parents, LoopOptions),
        "validation": None,  # evaluated later with the candidates, on the whole split
    }
    if (schedule := parents.learning_rate_schedule) is not None:
        training["schedule"] = {"settings": schedule.settings, "per": schedule.per}
    return Parents(parents.count, parents.start_epochs, parents.epochs, training)


def _get_goal(spec: Spec) -> Goal:
    merge = _get_section(spec)
    if spec.of_files:
        return Goal("merged", 100.0, "% merged", "")
    sources = merge.max_sources
    candidates = merge.recipes + sum(sources - 1 for name, _ in merge.grid if name == "greedy_soup")
    compared = sum(isinstance(source, SourceFile) and not source.averaged for source in merge.sources)
    trained = 0 if merge.parents is None else merge.parents.count + (merge.parents.start_epochs > 0)
    return Goal(
        "progress",
        trained + sources + compared + candidates,
        "models trained and evaluated" if trained else "models evaluated",
    )


def _describe(spec: Spec) -> Pairs:
    merge = _get_section(spec)
    if merge.parents is not None:
        parents = merge.parents
        sources = (
            f"{parents.count} models fine-tuned in this run for {format_count(parents.epochs, 'epochs')} each, from a "
            "base model trained for"
        )
        sources = f"{sources} {format_count(parents.start_epochs, 'epochs')}"
    else:
        sources = ", ".join(map(_get_source_name, merge.sources))
        if merge.so_far:
            sources += " (the best so far)"
        if merge.base is not None:
            sources += f"; base {_get_source_name(merge.base)}"
    if spec.of_files:
        ((name, options),) = merge.grid
        return [("sources", sources), ("method", format_method_label(name, options))]
    tries = merge.recipes
    bound = (
        ""
        if merge.negative_flips is None
        else f", with at most {merge.negative_flips:.1%} negative flips (samples that the base model gets right and "
        "the merged model gets wrong)"
    )
    candidates = ", ".join(dict.fromkeys(name for name, _ in merge.grid))
    return [
        ("workers", str(merge.workers)),
        ("sources", sources),
        ("candidates", candidates if tries == len(merge.method) else f"{candidates}: {tries} settings"),
        ("chosen by", f"{'highest' if merge.direction == 'max' else 'lowest'} validation {merge.metric}{bound}"),
    ]


def _get_source_name(source: str | SourceFile) -> str:
    return source if isinstance(source, str) else source.name or source.path


def _load_inputs(spec: Spec) -> Mapping[str, Path]:
    merge = _get_section(spec)
    if spec.of_files:  # the sources are read in place
        return {}
    sources = [source for source in merge.sources if isinstance(source, SourceFile)]
    inputs = {f"source.{number}": Path(source.path) for number, source in enumerate(sources)}
    if isinstance(merge.base, SourceFile):
        inputs["base"] = Path(merge.base.path)
    return inputs


def _build_preparation(spec: Spec) -> Mapping[str, Mapping[str, Json]]:
    parents = _get_section(spec).parents
    if spec.of_files:
        return {}
    if parents is None:
        return {WORKER: {"splits": [Split.VALIDATION], "same_data": True}}
    optimizer = parents.optimizer.settings
    return {WORKER: {"splits": [Split.TRAIN, Split.VALIDATION], "same_data": True, "optimizer": optimizer}}


def _resolve(spec: Spec) -> Spec:
    from ripieno.orchestrator.merge.merge_input_validation import resolve_merge_sources

    return resolve_merge_sources(spec)


def _write_results(finished: FinishedRun) -> Results:
    from ripieno.orchestrator.merge.results.tables import write_results

    return write_results(finished)


def _build_profile(spec: Spec) -> RunProfile:
    """A merge of files continues after its last complete shard, but sends no heartbeat that says when that was."""
    return RunProfile(uses_workers=not spec.of_files, is_resume_certain=not spec.of_files)


MERGE = Verb(
    _build_strategy,
    lambda spec: Full(),
    _get_goal,
    plan_evaluation,
    _describe,
    load_inputs=_load_inputs,
    results=_write_results,
    preparation=_build_preparation,
    resolved=_resolve,
    resolved_keys=("merge.model", "merge.base", "merge.sources"),
    profile=_build_profile,
    keeps_source_models=True,
    describe_method=describe_chosen_method,
    validate=validate_merge,
    preflight=check_merge,
    dry_run=plan_dry_run,
)
