"""Validation and preflight checks of a federated search: those of `federate`, for each kind of trial."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from ripieno._shared.warning_kinds import WarningText
from ripieno.orchestrator.engine.spaces.search_space import Choice
from ripieno.orchestrator.engine.spaces.space_discretization import (
    cover_space,
)
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.federate.flower.verb_definition import UNSAVED_STATE
from ripieno.orchestrator.federate.own_training_checks import describe_unused_server
from ripieno.orchestrator.federate.results.method_names import list_rule_notices
from ripieno.orchestrator.federate.spec_validation import validate_federate
from ripieno.orchestrator.federate.verb_definition import FEDERATE
from ripieno.orchestrator.records.stored_specs import configure_trial
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun
from ripieno.orchestrator.search.constraint_validation import apply_constraints
from ripieno.orchestrator.spec import Federate, Search, Spec, SpecInvalid
from ripieno.orchestrator.spec.compare_section import ROW
from ripieno.orchestrator.spec.federated_search import MALICIOUS, PREFIX, SEED, SHARED_KEYS, configure_federation
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.validation.performance_options import validate_compute
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.orchestrator.spec.yaml_loading import Source
from ripieno.trainers.errors import FlowerAppInvalid, TaskArgumentsInvalid
from ripieno.trainers.tasks.task_arguments import TASK_ARGS, resolve_task_args
from ripieno.trainers.training.training_loop_options import TrainOptions

if TYPE_CHECKING:
    from ripieno.trainers import Context

SPACE: Keys = ("search", "space")
LOCAL_KEYS = (*TrainOptions.__struct_fields__, "optimizer", "learning_rate_schedule", "rebatch")
FIXED_KEYS = (*SHARED_KEYS, "rounds", "evaluate_every", "local.precision", "local.rebatch")
PBT_KEYS = ("local.optimizer.", "local.proximal", "local.steps", "local.epochs", "local.batch_size", "local.clip_")
MAX_STATE_BYTES = 8 << 30


def _get_sections(spec: Spec) -> tuple[Search, Federate]:
    assert spec.search is not None and spec.federate is not None  # noqa: PT018
    return spec.search, spec.federate


def validate_federated_search(spec: Spec) -> Iterator[Violation]:
    """Yield the conflicts between `search` and `federate`, and within the trials' federations."""
    search, federate = _get_sections(spec)
    for key in (*LOCAL_KEYS, "trainer", "folds"):
        if getattr(search, key) != Search.model_fields[key].default:
            fix = f"Set federate.local.{key} instead" if key in LOCAL_KEYS else "Remove it"
            yield reject(("search", key), f"does not apply to federated trials. {fix}.", ("federate",))
    for key, other, rounds in (
        ("epochs", "rounds", federate.rounds),
        ("validate_every", "evaluate_every", federate.evaluate_every.rounds),
    ):
        if getattr(search, key) != rounds:
            why = f"does not apply to federated trials. Set federate.{other} instead."
            yield reject(("search", key), why, ("federate", other))
    for key in SHARED_KEYS:
        ours, theirs = getattr(search, key), getattr(federate, key)
        if theirs and theirs != ours and not (key == "model" and theirs.items() <= ours.items()):
            yield reject(("federate", key), f"differs from search.{key}. Remove one of them.", ("search", key))
    if search.autohas is not None:
        yield reject(("search", "method"), "is autohas, which cannot search a federation. Use asha.", ("federate",))
    yield from (invalid_names := [*_validate_names(search)])
    if not invalid_names and not federate.awaits_client_count:
        yield from _check_trials(spec, partial(_validate_trial, is_cell=spec.is_comparison), combined=True)


def _validate_names(search: Search) -> Iterator[Violation]:
    for path, parameter in walk_parameters(read_space(search.space)[0]):
        name, key, why = parameter.name, parameter.name.removeprefix(PREFIX), ""
        if name == ROW and search.method.name == "grid":
            continue
        if name == SEED:
            if search.method.name != "grid" or search.confirm or not isinstance(parameter.domain, Choice):
                why = "repeats each cell of a table. Write it as {choice: [0, 1, 2]}, with method: grid and no confirm."
        elif not f"{name}.".startswith((PREFIX, "model.", "task_args.", f"{MALICIOUS}.")):
            why = (
                "is not a parameter of federated trials. Use model.NAME, task_args.NAME, seed, or a key like "
                "federate.local.epochs."
            )
        elif name != key and (key == "local" or any(f"{key}.".startswith(f"{fixed}.") for fixed in FIXED_KEYS)):
            why = "must be the same in all trials. Set it in the `federate` section."
        elif search.method.name == "pbt" and not key.startswith(PBT_KEYS):
            why = "cannot be searched by pbt, which changes it in the middle of a federation. Use method: asha."
        if why:
            yield reject((*SPACE, *path), why)


def _validate_trial(spec: Spec, *, is_cell: bool) -> Iterator[Violation]:
    federate = spec.federate
    assert federate is not None
    one_by_one, unaccounted = "a trial simulates its clients one by one", "epsilon would not cover the other trials"
    conflicts: dict[Keys, tuple[object, str]] = {
        ("clients",): (federate.has_real_sites, one_by_one),
        ("quorum",): (federate.quorum.name != "full", one_by_one),
        ("deadline_s",): (federate.deadline_s, one_by_one),
        ("prefetch",): (federate.prefetch > 1, one_by_one),
        ("over_sample",): (federate.over_sample > 1 and not federate.draw.speeds, f"{one_by_one}, without draw.speeds"),
        ("keep_best",): (federate.keep_best, "the search selects the model, by search.metric"),
        ("privacy",): (federate.privacy and not is_cell, unaccounted),
        ("local", "privacy"): (federate.local.privacy and not is_cell, unaccounted),
    }
    for keys, (is_set, why) in conflicts.items():
        if is_set:
            yield reject(("federate", *keys), f"cannot have this value in a search: {why}. Remove it.")
    yield from validate_federate(spec)
    yield from validate_compute(spec)


def check_federated_search(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Run the preflight checks of `federate` once for each choice and each end of a range."""
    conflicts = [*validate_federated_search(spec)]
    federate = _get_sections(spec)[1]
    if federate.partition.natural or federate.imported_rules:  # the spec was validated with less knowledge
        yield from conflicts
    if not conflicts:
        yield from _check_trials(spec, lambda trial: _check_trial(trial, _vary_context(trial, context)), combined=False)
        if context is not None and _has_flower_row(spec):
            yield from _check_flower_row(spec, context)


def _check_flower_row(spec: Spec, context: Context) -> Iterator[Violation]:
    from ripieno.trainers.tasks.flower.app_project import find_project
    from ripieno.trainers.tasks.flower.flower_task import FlowerTask

    keys: Keys = ("federate", "aggregation")
    search, _ = _get_sections(spec)
    if search.start is not None or search.method.name == "pbt":
        why = "has flower, whose server cannot start from other weights. Use neither `start` nor the method pbt."
        yield reject(keys, why)
    if not isinstance(context.task, FlowerTask):
        yield reject(keys, f"has flower, but the task {spec.task} is not a Flower app. Set `task` to a ClientApp.")
        return
    try:
        find_project(type(context.task).__module__).require_apps()
    except FlowerAppInvalid as error:
        yield reject(keys, f"has flower, but {error}.")


def list_federated_notices(spec: Spec) -> list[WarningText]:
    """Return the warnings about replaced rules and a Flower project's server, for any search."""
    if spec.federate is None:
        return []
    notices = [*list_rule_notices(_iter_federations(spec))] if spec.federate.replaced_rule else []
    if spec.federate.own_training:
        notices += [UNSAVED_STATE] if _has_flower_row(spec) else describe_unused_server(spec)
    return notices


def _vary_context(trial: Spec, context: Context | None) -> Context | None:
    """Return the context with a trial's own Task arguments, or None if the task refuses them."""
    try:
        return context and context.for_model({TASK_ARGS + name: value for name, value in trial.task_args.items()})
    except Exception, SystemExit:  # `check_searched_arguments` reports it
        return None


def _check_trial(spec: Spec, context: Context | None) -> Iterator[Violation]:
    yield from FEDERATE.preflight(spec, context)
    federate = spec.federate
    if federate is None or context is None or not federate.keeps_client_values:
        return
    from ripieno.trainers.weights.personalized_parameters import find_personal_spans

    try:
        layout = context.model(federate.build_arguments).layout
    except Exception, SystemExit:  # errors of the user's model are reported elsewhere
        return
    elements = sum(span.stop - span.start for span in find_personal_spans(layout, federate.personal))
    elements += layout.size * bool(federate.compression or federate.aggregation.rule.control)
    clients = min(federate.population, federate.rounds * federate.sampled_clients)
    if (size := clients * elements * layout.dtype.itemsize) > MAX_STATE_BYTES:
        why = (
            f"is {federate.population:,}, so a trial would hold {size / 1e9:,.1f} GB of client state in memory. Use "
            "fewer clients, or run each configuration without `search`, which keeps that state on disk."
        )
        yield reject(("federate", "clients"), why)


def plan_federated_dry_run(spec: Spec) -> StageDryRun | None:
    """Plan the dry run of the first configuration."""
    search, _ = _get_sections(spec)
    trial = find_first_trial(spec)
    stage = trial and FEDERATE.dry_run(trial)
    if not stage:
        return None
    # Advice for one configuration may not suit the others.
    return replace(stage, metrics=((("search",), search),), objectives=tuple(search.objectives), advise=None)


def has_proxy_rule(spec: Spec) -> bool:
    """Return whether the server of some trial trains on a proxy set."""
    return any(federate.aggregation.rule.uses_proxy for federate in _iter_federations(spec))


def list_federations(spec: Spec) -> list[Federate]:
    """Return the `federate` section of any stage or, for a federated search, sections that cover its space."""
    if spec.federate is None:
        return []
    return [*_iter_federations(spec)] if spec.search else [spec.federate]


def find_first_trial(spec: Spec) -> Spec | None:
    """Return the first valid configuration as the spec of a single federation."""
    return next((trial for trial in _iter_trials(spec, combined=False) if isinstance(trial, Spec)), None)


def _has_flower_row(spec: Spec) -> bool:
    return any(federate.aggregation.is_flower_server for federate in _iter_federations(spec))


def _iter_federations(spec: Spec) -> Iterator[Federate]:
    trials = _iter_trials(spec, combined=False)
    return (trial.federate for trial in trials if isinstance(trial, Spec) and trial.federate)


def _check_trials(spec: Spec, check: Callable[[Spec], Iterable[Violation]], *, combined: bool) -> Iterator[Violation]:
    """Yield each different error once. One about a searched key is located in the space."""
    names, seen = [*_get_sections(spec)[0].space], set[str]()
    for trial in _iter_trials(spec, combined=combined):
        for found in check(trial) if isinstance(trial, Spec) else [trial]:
            if found.message not in seen:
                seen.add(found.message)
                key = format_keys(found.paths[0])
                searched = [(*SPACE, name) for name in names if key.startswith(name) or name.startswith(key)]
                yield found._replace(paths=(*searched, *found.paths))


def _iter_trials(spec: Spec, *, combined: bool) -> Iterator[Spec | Violation]:
    """Yield the `federate` specs of trials that cover the space, or the errors of their single values."""
    search, federate = _get_sections(spec)
    space, faults = read_space(search.space)
    if faults:
        return
    shared = {"model": dict(search.pick_example_model()), "frozen": search.frozen, "start": None}
    for config in filter(apply_constraints(spec, space).allows, cover_space(space, combined=combined)):
        data = {"federate": configure_trial(federate, config) | shared, SEED: config.get(SEED, spec.seed)}
        data["inject"] = configure_federation(spec.inject.model_dump(mode="json"), config, "inject.")
        try:
            trial, problems = validate_fields(Source(data))
        except SpecInvalid as invalid:
            problems = tuple(invalid.problems)
        yield from (Violation((problem.keys,), problem.message) for problem in problems)
        if not problems:
            own = {key: getattr(trial, key) for key in data}
            with suppress(TaskArgumentsInvalid):  # `check_searched_arguments` reports it
                own["task_args"] = resolve_task_args(spec.example_task_args, config)
            yield spec.model_copy(update={"search": None, **own})
