"""The migrations of stored specs, on plain data.

Each one writes out the defaults that the next format changed, so the spec still means what it meant. A spec may be
complete, as in a run's folder, or have only its author's keys, as in a controller's queue. It may also be invalid:
a section of the wrong type is passed on for validation to report.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from typing import Any

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.records.migrations.replaced_rules import replace_rule

type Data = dict[str, Any]

NUMBER_KEYS = ("format", "behavior")
"""The keys of a spec's format. Formats 2 to 8 use the second, and format 1 has no number."""


def find_format(stored: Mapping[str, Any]) -> object:
    """Return what a stored spec gives as its format."""
    return next((stored[key] for key in NUMBER_KEYS if key in stored), 1)


def migrate_spec(number: int, stored: Mapping[str, Any]) -> Data:
    """Return a copy of a spec of the format `number` in today's format."""
    spec = deepcopy({key: value for key, value in stored.items() if key not in NUMBER_KEYS})
    for earlier in range(number, FORMAT):
        MIGRATIONS[earlier](spec)
    if spec.get("deterministic") == "strict" and _runs_a_program(spec):
        del spec["deterministic"]  # the earlier default, also within format 9; such a run may not set the key
    return {**spec, "format": FORMAT}


def _from_1(spec: Data) -> None:
    for train in _iter_sections(spec, "train"):
        train["exchange"] = "central"
    for options in _iter_autohas_options(spec):  # at its defaults, AutoHAS now trains a supernet
        _fill(options, "validation_samples", 256)


def _from_2(spec: Data) -> None:
    for train in _iter_sections(spec, "train"):
        _fill(train, "wait_for_retries", False)
    for federate in _iter_sections(spec, "federate"):
        federate["wait_for_retries"] = False
        draw = federate.get("draw")
        _fill(federate, "weighting", "equal" if isinstance(draw, dict) and draw.get("by") == "samples" else "cohort")
        if isinstance(proxy := federate.setdefault("proxy", {}), dict):
            proxy["balanced"] = True
        if federate.get("personal"):  # the clients have trained on the samples that an evaluation would hold out
            _fill(federate, "evaluate_clients", False)
    for search in _iter_sections(spec, "search"):
        search.setdefault("trials", 27)


def _from_3(spec: Data) -> None:
    for federate in _iter_sections(spec, "federate"):
        _fill(federate, "own_training", False)


def _from_4(spec: Data) -> None:
    for predict in _iter_sections(spec, "predict"):
        if predict.get("format") == "csv":
            predict["escape_formulas"] = False


def _from_5(spec: Data) -> None:
    for search in _iter_sections(spec, "search"):
        if (search.get("objective") or search.get("command")) and search.get("confirm") == {"top": 3, "seeds": 2}:
            search["confirm"] = None  # a Task's default, which had no effect


def _from_6(spec: Data) -> None:
    for stage in _iter_stages(spec):
        if isinstance(search := stage.get("search"), dict) and search.get("space"):  # Optuna's have their own default
            search.setdefault("method", "asha")
            has_task = not (search.get("objective") or search.get("command"))
            if has_task and any(str(name).startswith("federate.") for name in search["space"]):
                _fill(stage, "federate", {})
    for federate in _iter_sections(spec, "federate"):
        federate.setdefault("aggregation", "fedlaw")
    for options in _iter_autohas_options(spec):
        _fill(options, "retrain", True)
        if isinstance(cost := options.get("cost"), dict):
            _fill(cost, "min_share", 0.0)


def _from_7(spec: Data) -> None:
    """Keep the splits, which the run's seed drew, and do not refuse the run for rows that they share."""
    if any(stage.get("task") for stage in _iter_stages(spec)):
        seed = spec.get("seed", 0)
        _fill(spec, "data_seed", seed if isinstance(seed, int) else 0)  # a list is a federated search's grid
        spec["allow_overlap"] = True
        if any(isinstance(stage.get("federate"), dict) for stage in _iter_stages(spec)):
            spec["held_out"] = {"scores_proxy": True}


def _from_8(spec: Data) -> None:
    if any(stage.get("task") for stage in _iter_stages(spec)):
        _fill(spec, "deterministic", "strict")
    for stage in _iter_stages(spec):
        space = search.get("space") if isinstance(search := stage.get("search"), dict) else None
        if isinstance(space, dict) and any(str(name).startswith("federate.aggregation") for name in space):
            _fill(stage, "federate", {})
        if isinstance(federate := stage.get("federate"), dict):
            replace_rule(federate, space)


MIGRATIONS: Mapping[int, Callable[[Data], None]] = {
    1: _from_1,
    2: _from_2,
    3: _from_3,
    4: _from_4,
    5: _from_5,
    6: _from_6,
    7: _from_7,
    8: _from_8,
}
"""By format, the function that changes a spec in place into one of the next format."""


def _runs_a_program(spec: Data) -> bool:
    """Return whether the spec runs a user's command, function or Flower project, which has its own torch settings."""
    in_search = any(search.get("objective") or search.get("command") for search in _iter_sections(spec, "search"))
    return bool(in_search or spec.get("command") or spec.get("flower"))


def _fill(section: Data, key: str, value: object) -> None:
    if section.get(key) is None:
        section[key] = value


def _iter_stages(spec: Data) -> Iterator[Data]:
    yield spec
    if isinstance(later := spec.get("then"), list):
        yield from (stage for stage in later if isinstance(stage, dict))


def _iter_sections(spec: Data, verb: str) -> Iterator[Data]:
    return (section for stage in _iter_stages(spec) if isinstance(section := stage.get(verb), dict))


def _iter_autohas_options(spec: Data) -> Iterator[Data]:
    for search in _iter_sections(spec, "search"):
        if search.get("method") in ("autohas", {"autohas": None}):
            search["method"] = {"autohas": {}}
        match search.get("method"):
            case {"autohas": dict(options)}:
                yield options
