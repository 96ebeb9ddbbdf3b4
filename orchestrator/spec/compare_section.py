"""The `compare` section, and the grid search that a comparison stands for: its trials are the table's cells."""

from __future__ import annotations

from collections.abc import Mapping
from operator import not_
from typing import Any

from pydantic import ConfigDict, Field, JsonValue, ValidationError
from pydantic.json_schema import SkipJsonSchema

from ripieno.orchestrator.engine.spaces.trial_score import Mode
from ripieno.orchestrator.spec.federated_search import PREFIX, SEED
from ripieno.orchestrator.spec.search_section import Search
from ripieno.orchestrator.spec.shared_sections import OneOf, Section, Workers
from ripieno.orchestrator.spec.train_section import Train

ROW = "row"
"""The parameter whose values are the names of `compare.rows`."""

MAX_CELLS = 10_000

LISTED_KEYS = ("aggregation", "partition")
"""Keys of `federate` for which a list of values stands for a comparison, as does a list of seeds."""

NESTED_SECTIONS: Mapping[str, type[Train | Search]] = {"train": Train, "search": Search}
"""The sections that move to `compare.of`, because the run itself is a search."""

RUN_KEYS = ("workers", "min_workers", "model", "frozen", "start", "registered_as", "precision", "batch_size", "rebatch")
"""The keys of such a section that the whole run needs too."""


class NoOptions(Section):
    """No options."""


class MeanOfLast(Section):
    """The mean of the last evaluations."""

    count: int = Field(default=3, ge=1, le=1_000_000, description="number of evaluations")


class Report(OneOf):
    """The value that a cell reports."""

    last: NoOptions | None = Field(default=None, description="that of the final model")
    best: NoOptions | None = Field(default=None, description="that of the evaluation with the best validation metric")
    mean_of_last: MeanOfLast | None = None


class Row(Section):
    """A row of the table. Extra keys are its settings, by their dotted names, such as train.optimizer.lr."""

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, JsonValue]

    name: str = Field(min_length=1, max_length=200, description="label of the row")
    tune: dict[str, JsonValue] = Field(default={}, description="this row's additions to compare.tune.space")


class Tune(Section):
    """Tuning of each row on the validation split, before its seeds run."""

    trials: int = Field(default=8, ge=1, le=MAX_CELLS, description="number of configurations that each row tries")
    space: dict[str, JsonValue] = Field(
        default={},
        description="ranges, as in search.space. A row keeps its own values, and its own `tune` adds ranges",
    )
    seed: int = Field(default=9999, ge=0, lt=2**63, description="seed of the tuning. It is none of the table's seeds")


class Compare(Section):
    """A table that compares settings of `train`, `federate` or `search` over the seeds that `seed` lists."""

    rows: list[Row] = Field(default=[], max_length=100, description="named settings")
    vary: dict[str, list[JsonValue]] = Field(
        default={},
        description="lists of values by dotted name. Every combination is run",
    )
    report: Report = Field(default=Report.model_validate("last"), description="the value that each cell reports")
    tune: Tune | None = Field(default=None, description="if set, each row is tuned first, with an equal budget")
    extends: str | None = Field(
        default=None,
        min_length=1,
        description="earlier table, as a run's name or mlflow:RUN_ID",
    )
    metric: str | None = Field(
        default=None, min_length=1, description="the table's metric. Default: search.metric, or its default"
    )
    mode: Mode | None = Field(
        default=None, description="whether its higher (max) or lower (min) values are better. Default: by its name"
    )
    workers: Workers | None = Field(
        default=None, description="number of cells that run at a time. Default: the `workers` of the compared section"
    )
    # The compared `train` or `search` section as it was written, so that its defaults can follow a row's settings.
    of: SkipJsonSchema[dict[str, dict[str, JsonValue]]] = Field(default={}, exclude_if=not_)

    def declare_tuning(self, name: object) -> dict[str, Any]:
        """Return the space in which the row with this name, or a table without `rows`, is tuned."""
        shared = self.tune.space if self.tune else {}
        row = next((row for row in self.rows if row.name == name), None)
        if row is None:
            return shared
        return {key: domain for key, domain in shared.items() if key not in row.__pydantic_extra__} | row.tune

    def declare_space(self) -> dict[str, Any]:
        """Return the space that has all settings of the table."""
        space: dict[str, Any] = {key: {"choice": values} for key, values in self.vary.items()}
        if not self.rows:
            return space | self.declare_tuning(None)
        options = []
        for row in self.rows:
            fixed = {key: {"choice": [value]} for key, value in row.__pydantic_extra__.items()}
            options.append({"value": row.name, "then": self.declare_tuning(row.name) | fixed})
        return space | {ROW: {"choice": options}}


def expand_comparison(data: dict[str, Any]) -> dict[str, Any]:
    """Return unvalidated spec data, in which `compare` and lists of values have become a grid search.

    Data that already have this form stay as they are.
    """
    given, federate, search = data.get("compare"), data.get("federate"), data.get("search")
    listed = {PREFIX + key: _get(federate, key) for key in LISTED_KEYS} | {SEED: data.get(SEED)}
    space = {name: {"choice": values} for name, values in listed.items() if isinstance(values, list)}
    if (given is None and not space) or _get(search, "objective") or _get(search, "command"):
        return data
    try:
        compare = Compare.model_validate({} if given is None else given)
    except ValidationError:  # the spec's own validation reports it
        compare = Compare()
    rest = {key: value for key, value in data.items() if key not in space}
    own, implied = _get(search, "space") or {}, dict[str, Any]()
    if not all(isinstance(part, dict | None) for part in (federate, search, own, data.get("train"))):
        return rest
    if federate is not None or any(str(name).startswith(PREFIX) for name in own):
        if given is None and own:
            return data
        rest["federate"] = {key: value for key, value in (federate or {}).items() if PREFIX + key not in space}
        rest["federate"] |= compare.model_dump(mode="json", include={"workers"}, exclude_none=True)
    elif not compare.of:
        verbs = [verb for verb in NESTED_SECTIONS if data.get(verb) is not None]
        if len(verbs) != 1:
            return rest if verbs else data
        (verb,), search, own = verbs, None, {}
        try:
            section = NESTED_SECTIONS[verb].model_validate(data[verb])
        except ValidationError:  # likewise
            return rest
        implied = section.model_dump(mode="json", include={*RUN_KEYS, "metric", "mode"}, exclude_unset=True)
        written = dict(rest.pop(verb))
        written |= {"space": section.space} if isinstance(section, Search) and "space" in written else {}
        rest["compare"] = {**(given or {}), "of": {verb: written}} if isinstance(given, dict | None) else given
    if compare.metric and compare.metric != implied.get("metric"):
        implied.pop("mode", None)
    implied |= compare.model_dump(mode="json", include={"workers", "metric", "mode", "extends"}, exclude_none=True)
    if not (space := {**compare.declare_space(), **space, **own}):
        space = {SEED: {"choice": [rest.pop(SEED, 0)]}}
    implied |= {} if "federate" in rest else {"confirm": None}
    return {**rest, "search": {"method": "grid", **implied, **(search or {}), "space": space}}


def _get(section: object, key: str) -> Any:
    return section.get(key) if isinstance(section, dict) else None
