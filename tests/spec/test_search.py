"""Validation and preflight checks of `search`."""

from __future__ import annotations

from inspect import signature
from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Choice, Float
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.spec.search_section import Method
from tests.support.digits_task import Digits
from tests.support.message_assertions import Mentions

GOOD: dict[str, Any] = {
    "task": "tests.support.digits_task:Digits",
    "search": {"workers": 2, "trials": 9, "epochs": 3.0, "space": {"optimizer.lr": {"log": [0.001, 1.0]}}},
}


def problems(state: Path, **search: Any) -> list[str]:
    """Return the violations of the valid search with these keys."""
    spec = {**GOOD, "state": str(state), "search": {**GOOD["search"], **search}}
    try:
        check(spec)
    except SpecInvalid as invalid:
        return [problem.message for problem in invalid.problems]
    return []


CASES: list[tuple[dict[str, Any], str]] = [
    (
        {"trainer": "ddp", "space": {"optimizer.name": {"choice": ["adamw", "adafactor"]}}},
        "search.space.optimizer.name … ddp … adam",
    ),
    (
        {"trainer": {"deepspeed": {"config": {"fp16": {"enabled": True}}}}},
        "search.trainer.deepspeed.config.fp16 … not supported … search … trial",
    ),
    ({"budget_gpu_s": 60}, "search.budget_gpu_s … budget_s … budget_steps"),
    ({"trainer": "fsdp", "method": "autohas"}, "search.trainer … fsdp … autohas"),
    (
        {"constraints": ["optimizer.lr = 3"]},
        "search.constraints.0 … optimizer.lr = 3",
    ),
    (
        {"constraints": ["print(optimizer.lr)"]},
        "search.constraints.0 … 'print(optimizer.lr)' … *",
    ),
    (
        {"constraints": ["optimizer.rl < 3"]},
        "search.constraints.0 … optimizer.rl < 3 … optimizer.rl",
    ),
    (
        {"constraints": ["optimizer.lr < 'a'"]},
        "search.constraints.0 … optimizer.lr < 'a' … 'optimizer.lr'",
    ),
    (
        {"constraints": ["optimizer.lr > 2"]},
        "search.constraints … 1,000 … search.space",
    ),
    (
        {"constraints": ["optimizer.lr > 0.1"], "method": "pbt"},
        "search.constraints … pbt … asha",
    ),
    ({"start_from": "nobody"}, "search.start_from … no runs"),
    (
        {"objectives": {"parameters": "min"}},
        "search.objectives … asha … metric … random, sobol, grid, tpe, gp",
    ),
    (
        {"objectives": {"accuracy": "max", "seconds": "min"}, "method": "nsga2"},
        "search.objectives … search.metric … objectives",
    ),
    (
        {"objectives": {"parametres": "min"}, "method": "nsga2"},
        "search.objectives.parametres … Digits.metrics() … 'parameters'",
    ),
    (
        {"known": [{"config": {"optimizer.lr": 9.0}, "value": 0.5}]},
        "search.known.0.config … 'optimizer.lr': 9.0",
    ),
    (
        {"known": [{"config": {"optimizer.lr": 0.5}, "value": 0.5}], "method": "grid"},
        "search.known … grid … asha",
    ),
    (
        {"start": "run:nobody"},
        "search.start 'run:nobody' … no runs",
    ),
    ({"space": {}}, "search.space … empty"),
    (
        {"space": {"model.width": {"choice": []}}},
        "search.space.model.width.choice … nothing … choose",
    ),
    ({"space": {"optimizer.lr": {"log": [0, 1]}}}, "search.space.optimizer.lr.log … 0, 1"),
    ({"space": {"optimizer.lr": {"float": [1, 0.1]}}}, "search.space.optimizer.lr.float … 1, 0.1"),
    ({"space": {"batchsize": {"int": [1, 2]}}}, "search.space.batchsize … 'batch_size' … model.NAME"),
    (
        {"space": {"batch_size": {"float": [1, 2]}}},
        "search.space.batch_size … 1.0 … integer",
    ),
    (
        {"space": {"batch_size": {"choice": [0]}}},
        "search.space.batch_size … 0 … integer",
    ),
    (
        {"space": {"optimizer.lr": {"float": [-1, 1]}}},
        "search.space.optimizer.lr … -1.0 … number … 0",
    ),
    (
        {"space": {"optimizer.name": {"choice": [3, "sgd"]}}},
        "search.space.optimizer.name … 3 … optimizer … torch.optim",
    ),
    ({"space": {"clip_norm": {"float": [0, 2]}}}, "search.space.clip_norm … 0.0 … number"),
    (
        {"space": {"model.widht": {"choice": [8]}}},
        "search.space.model.widht: Digits.model() … 'widht'",
    ),
    (
        {"space": {"optimizer.name": {"choice": ["sgd", "adamm"]}}},
        "search.space.optimizer.name: 'adamm': torch.optim … optimizer … adam",
    ),
    (
        {"space": {"optimizer.name": {"choice": {"adam": {"optimizer.momentum": {"float": [0, 0.9]}}}}}},
        "search.space.optimizer.name.choice.adam.optimizer.momentum: 'adam' … 'momentum'",
    ),
    ({"method": "asah"}, "search.method: 'asah' … random"),
    ({"method": {"asha": {"eta": 1}}}, "search.method.asha.eta: 1 … number >= 1.1"),
    (
        {"method": {"asha": {"first": 3}}},
        "search.method.asha.first … 3 … search.epochs … 3",
    ),
    ({"confirm": {"top": 10}}, "search.confirm.top … 10 … search.trials … 9 … top <= 9 … trials >= 10"),
    ({"confirm": {"seeds": 1}}, "search.confirm.seeds: 1 … integer >= 2"),
    (
        {"method": "pbt", "space": {"model.width": {"choice": [8, 16]}}},
        "search.space.model.width … pbt … asha",
    ),
    (
        {"method": "pbt", "space": {"optimizer.name": {"choice": ["sgd", "adam"]}}},
        "search.space.optimizer.name … pbt … optimizer",
    ),
    (
        {"method": "pbt", "trials": 3},
        "search.trials … 3 … 25% … trials >= 4",
    ),
    ({"trials": 2, "confirm": None}, "search.trials … 2 … 3 … trials >= 3"),
    ({"method": {"pbt": {"interval": 5}}}, "search.method.pbt.interval … 5 … search.epochs … 3"),
    ({"trials": 0}, "search.trials: 0 … integer >= 1"),
    ({"mode": "best"}, "search.mode: 'best' … null"),
    (
        {"metric": "acuracy"},
        "search.metric … Digits.metrics() … 'accuracy'",
    ),
    ({"min_workers": 3}, "search.min_workers … 3 … search.workers … 2"),
]


@pytest.mark.parametrize(("keys", "facts"), CASES, ids=[facts[:60] for _, facts in CASES])
@pytest.mark.slow
def test_invalid_options_are_rejected_with_their_message(tmp_path: Path, keys: dict[str, Any], facts: str) -> None:
    messages = problems(tmp_path, **keys)
    assert len(messages) == 1, messages
    assert messages[0] == Mentions(facts)


def test_valid_searches_are_accepted(tmp_path: Path) -> None:
    assert problems(tmp_path) == []
    for method in ("random", "successive_halving", "asha", "pbt", "tpe", {"asha": {"eta": 2, "first": 0.5}}):
        assert problems(tmp_path, method=method) == []
    assert problems(tmp_path, confirm=None) == []


def test_all_errors_are_reported_together_with_their_lines(tmp_path: Path) -> None:
    file = tmp_path / "search.yaml"
    file.write_text(
        "task: tests.support.digits_task:Digits\n"
        "search:\n"
        "  workers: 2\n"
        "  space:\n"
        "    model.width: {choice: []}\n"
        "    optimizer.lr: {log: [0, 1]}\n"
        "    optimizer.name:\n"
        "      choice:\n"
        "        sgd: {optimizer.momentum: {float: [1, 0]}}\n"
    )
    with pytest.raises(SpecInvalid) as caught:
        check(file)
    assert [problem.place.rpartition(":")[2] for problem in caught.value.problems] == ["5", "6", "9"]


def test_a_search_without_a_space_is_rejected(tmp_path: Path) -> None:
    search = {key: value for key, value in GOOD["search"].items() if key != "space"}
    with pytest.raises(SpecInvalid) as caught:
        check({**GOOD, "state": str(tmp_path), "search": search})
    assert [problem.message.partition(";")[0] for problem in caught.value.problems] == ["search.space: missing"]


def test_a_space_may_be_declared_in_python(tmp_path: Path) -> None:
    space = {"optimizer.lr": Float(0.001, 1.0, log=True), "model.width": Choice.of(8, 16)}
    spec = check({**GOOD, "state": str(tmp_path), "search": {**GOOD["search"], "space": space}})
    assert spec.search is not None
    assert spec.search.space == {"optimizer.lr": {"log": [0.001, 1.0]}, "model.width": {"choice": [8, 16]}}
    assert Spec.model_validate_json(spec.canonical_json) == spec


def test_a_required_model_argument_may_be_given_only_in_the_space(tmp_path: Path) -> None:
    task = "tests.spec.test_search:RequiredWidth"
    assert [p.partition(",")[0] for p in problems_of(task, tmp_path, GOOD["search"]["space"])] == [
        Mentions("search.model: RequiredWidth.model() … 'width'")
    ]
    assert problems_of(task, tmp_path, {"model.width": {"choice": [8]}}) == []


def problems_of(task: str, state: Path, space: Any) -> list[str]:
    try:
        check({"task": task, "state": str(state), "search": {**GOOD["search"], "space": space}})
    except SpecInvalid as invalid:
        return [problem.message for problem in invalid.problems]
    return []


def test_a_model_that_cannot_be_built_is_rejected_at_its_argument(tmp_path: Path) -> None:
    task = "tests.spec.test_search:RestrictedModel"
    assert problems_of(task, tmp_path, {"model.activation": {"choice": ["relu", "rleu"]}}) == [
        Mentions("search.space.model.activation: RestrictedModel.model(activation='rleu') … KeyError: 'rleu'")
    ]
    assert problems_of(task, tmp_path, {"model.activation": {"choice": ["relu", "no meta", "odd"]}}) == []


class RestrictedModel(Digits):
    def model(self, width: int = 8, activation: str = "relu") -> Any:
        if activation == "no meta":
            raise ValueError("a tensor on device meta has no data")
        if activation == "odd":
            raise RuntimeError("who knows")
        return super().model({"relu": width}[activation])


class RequiredWidth(Digits):
    def model(self, width: int) -> Any:  # type: ignore[override]
        return super().model(width)


@pytest.mark.parametrize("name", SEARCHERS)
def test_every_searcher_can_be_named_and_its_options_are_the_specs(name: str) -> None:
    options = Method.model_validate(name).options.model_dump()
    assert options.keys() == signature(SEARCHERS[name]).parameters.keys() - {"scope"}
    defaults = {option: signature(SEARCHERS[name]).parameters[option].default for option in options}
    assert options == defaults


@pytest.mark.parametrize(
    ("search", "facts"),
    [
        (
            {"method": "autohas"},
            "search.start … autohas … asha",
        ),
        (
            {"space": {"model.width": {"choice": [8, 16]}}},
            "search.space.model.width … trials … search.start",
        ),
    ],
)
def test_searches_that_cannot_start_from_one_model_are_rejected(
    tmp_path: Path, search: dict[str, Any], facts: str
) -> None:
    assert Mentions(facts) in problems(tmp_path, start="run:nobody", **search)


def test_few_trials_are_valid_without_confirmation(tmp_path: Path) -> None:
    assert problems(tmp_path, trials=2, method="random") == []


def test_an_optimizer_needs_no_learning_rate_if_the_space_has_one(tmp_path):
    assert problems(tmp_path, optimizer={"name": "adamw"}) == []
    assert problems(tmp_path, optimizer={"name": "sgd"}, space={"model.width": {"choice": [4, 8]}}) != []


def test_a_choice_takes_a_list_of_values():
    assert Choice([16, 32]) == Choice.of(16, 32)
