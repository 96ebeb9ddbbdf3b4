"""Validation and preflight checks of a comparison: its own rules, and those of its verb for each kind of cell."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.space_discretization import cover_space
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.engine.spaces.trial_settings import SEED
from ripieno.orchestrator.engine.storage.run_lookup import find_run
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun
from ripieno.orchestrator.search.comparison.cell_checks import (
    check_cell_budgets,
    check_earlier_data,
    find_replaced_settings,
    find_searched_settings,
)
from ripieno.orchestrator.search.comparison.cell_specs import (
    configure_cell,
    count_rows,
    get_compare,
    get_compared_verb,
    list_seeds,
)
from ripieno.orchestrator.search.comparison.nested_runs import VERBS, choose_cell_defaults, validate_nested_run
from ripieno.orchestrator.search.federated.spec_validation import list_federations
from ripieno.orchestrator.search.spec_validation import validate_sampling
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section
from ripieno.orchestrator.search.verb_definition import SEARCH
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.spec.compare_section import MAX_CELLS, ROW, RUN_KEYS
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.search_section import MAX_TRIALS
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.orchestrator.spec.yaml_loading import Source
from ripieno.trainers.tasks.task_arguments import TASK_ARGS

if TYPE_CHECKING:
    from ripieno.trainers import Context
    from ripieno.trainers.dry_run import DryRunPlan

SPACE: Keys = ("search", "space")
FIXED_KEYS = ("min_workers", "start", "registered_as", "precision", "rebatch", "metric", "mode")
"""The keys of `train` and `search` that the cells must share."""


def validate_comparison(spec: Spec) -> Iterator[Violation]:
    """Yield a comparison's conflicts."""
    found = [*_validate_table(spec)] or [*find_replaced_settings(spec)]
    if spec.federate is not None:
        found += SEARCH.validate(_drop_extension(spec))
    elif not found:
        found = [*validate_sampling(spec), *_validate_names(spec)] or [*_check_cells(spec, _validate_cell, every=True)]
    yield from found


def check_comparison(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Run the preflight checks of the compared verb once for each value of each setting."""

    def check(cell: Spec, config: Config) -> Iterator[Violation]:
        own = context and context.for_model({name: config[name] for name in config if name.startswith(TASK_ARGS)})
        yield from (found for found in (choose_cell_defaults(cell, own, "") if own else ()) if not found.fallback)
        yield from VERBS[cell.verb].preflight(cell, own)

    if spec.federate is not None:
        yield from (found := [*SEARCH.preflight(_drop_extension(spec), context)])
        if all(each.fallback for each in found) and is_private(spec) and not any(validate_comparison(spec)):
            yield from check_cell_budgets(spec)
    elif not any(validate_comparison(spec)):
        yield from _check_cells(spec, check, every=False)
    if (run := get_search_section(spec).extends) and not run.startswith("mlflow:"):
        try:
            find_run(Path(spec.state), run, "search")
        except BadInput as error:
            yield reject(("search", "extends"), f"cannot be used: {str(error).rstrip('.')}.")
        if context is not None and not spec.allow_changed_data:
            yield from check_earlier_data(spec, context)


def plan_comparison_dry_run(spec: Spec) -> StageDryRun | None:
    """Plan the dry run of the first cell, and the training of those that differ from it."""
    if spec.federate is not None:
        return SEARCH.dry_run(spec)
    if any(validate_comparison(spec)):
        return None
    cells = [(config, cell) for config, cell in _iter_cells(spec, every=False) if isinstance(cell, Spec)]
    stages = [(config, stage) for config, cell in cells if (stage := VERBS[cell.verb].dry_run(cell))]
    plans: dict[str, DryRunPlan] = {}
    for config, stage in stages:
        model = {**stage.plan.model, **{name: config[name] for name in config if name.startswith(TASK_ARGS)}}
        if (plan := replace(stage.plan, model=model, evaluated_splits=())) not in plans.values():
            plans[", ".join(f"{name}={value!r}" for name, value in config.items() if name != SEED)] = plan
    metrics = ((("search",), get_search_section(spec)),)
    return replace(stages[0][1], metrics=metrics, extra_plans=dict([*plans.items()][1:]), advise=None)


def _drop_extension(spec: Spec) -> Spec:
    """Return the spec without `extends`, to which the rules of other searches do not apply."""
    return spec.model_copy(update={"search": get_search_section(spec).model_copy(update={"extends": None})})


def _validate_table(spec: Spec) -> Iterator[Violation]:
    search, compare, seeds = get_search_section(spec), get_compare(spec), list_seeds(spec)
    rows, repeats = count_rows(spec), (len(seeds) or 1) + (compare.tune.trials if compare.tune else 0)
    if min(rows * repeats, search.trials) > MAX_CELLS:
        why = (
            f"makes {rows * repeats:,} cells, in {rows:,} rows, but a table can have {MAX_CELLS:,}. List fewer values."
        )
        yield reject(("compare",) if spec.compare else SPACE, why)
    if not compare.report.last and get_compared_verb(spec) == "search":
        yield reject(("compare", "report"), "must be last for a search, which chooses its own model. Remove it.")
    for key in ("metric", "mode"):
        if getattr(compare, key) and getattr(compare, key) != getattr(search, key):
            yield reject(("compare", key), f"differs from search.{key}. Remove one of them.")
    written: list[tuple[Keys, Mapping[str, object]]] = [(("compare", "vary"), compare.vary)]
    written += [(("compare", "tune", "space"), compare.declare_tuning(None))]
    written += [(("compare", "rows", n), {**row.__pydantic_extra__, **row.tune}) for n, row in enumerate(compare.rows)]
    for keys, names in written:
        for name in names.keys() & {SEED, ROW}:
            yield reject((*keys, name), "is no setting of a row. List the seeds in the top-level key `seed`.")
    if (tune := compare.tune) is None:
        for number in (number for number, row in enumerate(compare.rows) if row.tune):
            yield reject(("compare", "rows", number, "tune"), "needs a budget. Add compare.tune: {trials: 8}.")
    elif not (tune.space or any(row.tune for row in compare.rows)):
        yield reject(
            ("compare", "tune", "space"), "is empty, so there is nothing to tune. Add a setting and its range."
        )
    elif tune.seed in (seeds or [spec.seed]):
        yield reject(("compare", "tune", "seed"), f"is {tune.seed}, which is also a seed of the table. Choose another.")
    unused = {
        "constraints": tune and search.constraints,
        "enqueue": search.enqueue,
        "trials": search.trials < MAX_TRIALS,
    }
    for key in (key for key, is_set in unused.items() if is_set and spec.compare):
        yield reject(("search", key), "cannot be combined with this `compare`, which runs all of its rows. Remove it.")
    if search.extends and search.confirm:
        yield reject(("search", "confirm"), "cannot be combined with the extension of a table. Remove it.")
    if (search.start or spec.previous) and is_private(spec):
        why = "cannot be combined with privacy in a table, whose epsilon would not cover the earlier model."
        yield reject(("federate", "start") if search.start else ("previous",), f"{why} Run each setting alone.")


def is_private(spec: Spec) -> bool:
    """Return whether some cell adds privacy noise."""
    return any(federate.privacy or federate.local.privacy for federate in list_federations(spec))


def _validate_names(spec: Spec) -> Iterator[Violation]:
    verb = get_compared_verb(spec)
    for path, parameter in walk_parameters(read_space(get_search_section(spec).space)[0]):
        section, _, key = parameter.name.partition(".")
        if parameter.name in (SEED, ROW) or (section == "task_args" and key):
            continue
        if section != verb or not key:
            yield reject((*SPACE, *path), f"is no setting of a cell. Use task_args.NAME, or a key like {verb}.epochs.")
        elif key in FIXED_KEYS:
            yield reject((*SPACE, *path), f"must be the same in all cells. Set it in the `{verb}` section.")
        elif key == "model":
            yield reject((*SPACE, *path), f"is a whole mapping. Name one of its options, as {verb}.model.NAME.")


def _validate_cell(cell: Spec, config: Config) -> Iterator[Violation]:
    yield from find_searched_settings(cell, config)
    yield from validate_nested_run(cell)


def _check_cells(
    spec: Spec, check: Callable[[Spec, Config], Iterable[Violation]], *, every: bool
) -> Iterator[Violation]:
    """Yield each different error once. One about a varied key is located where it is varied."""
    seen = set[str]()
    for config, cell in _iter_cells(spec, every=every):
        for found in check(cell, config) if isinstance(cell, Spec) else [cell]:
            if found.message not in seen:
                seen.add(found.message)
                key = format_keys(found.paths[0])
                names = [name for name in config if key.startswith(name) or name.startswith(key)]
                varied = [_locate(spec, name, config.get(ROW)) for name in names]
                yield Violation((*varied, *found.paths), found.message)


def _iter_cells(spec: Spec, *, every: bool) -> Iterator[tuple[Config, Spec | Violation]]:
    """Yield the specs of cells that cover the space, or the errors of their single values."""
    for config in cover_space(read_space(get_search_section(spec).space)[0], combined=every):
        try:
            data = configure_cell(spec, config)
            cell, problems = validate_fields(Source(data))
        except SpecInvalid as invalid:
            problems = tuple(invalid.problems)
        except LookupError as error:
            yield config, reject(("compare",), f"has a setting that {error}. Correct one of {', '.join(config)}.")
            continue
        yield from ((config, Violation((problem.keys,), problem.message)) for problem in problems)
        if not problems:
            own = {key: getattr(cell, key) for key in data}
            yield config, spec.model_copy(update={"search": None, "compare": None, "then": [], **own})


def _locate(spec: Spec, name: str, row_name: object) -> Keys:
    """Return the key at which the user has written a parameter of the space."""
    compare = get_compare(spec)
    for number, row in enumerate(compare.rows):
        if row.name == row_name and name in {**row.__pydantic_extra__, **row.tune}:
            return ("compare", "rows", number, *(["tune"] if name in row.tune else []), name)
    places: dict[Keys, object] = {
        ("compare", "rows"): name == ROW and compare.rows,
        ("compare", "vary", name): name in compare.vary,
        ("compare", "tune", "space", name): name in compare.declare_tuning(None),
        (SEED,): name == SEED and spec.compare,
    }
    return next((keys for keys, is_there in places.items() if is_there), (*SPACE, name))


def relocate_violation(spec: Spec, found: Violation) -> Violation:
    """Move an error about a key of the grid search, which `compare` has implied, to where the user has written it."""
    keys, compare = found.paths[0], spec.compare
    if compare is None or not spec.is_comparison or keys[0] != "search" or len(keys) < 2:
        return found
    if keys[:2] == SPACE and len(keys) > 2:
        row, name = None, keys[2]
        if name == ROW and len(keys) > 5:
            row, name = compare.rows[keys[4]].name if isinstance(keys[4], int) else keys[4], keys[5]
        if (written := _locate(spec, str(name), row))[:2] == SPACE:
            return found
    elif keys[1] in compare.model_fields_set or ("train" in compare.of and keys[1] in ("metric", "mode")):
        written = ("compare", *keys[1:])
    elif "train" in compare.of and keys[1] in RUN_KEYS:
        written = ("train", *keys[1:])
    else:
        return found
    message = found.message.replace(format_keys(keys), format_keys(written), 1)
    return found._replace(paths=(written, *found.paths[1:]), message=message)
