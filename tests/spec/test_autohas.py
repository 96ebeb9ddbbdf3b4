"""Validation and defaults of AutoHAS."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.search.autohas.strategy.autohas import Autohas
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context
from tests.spec.test_search import GOOD, problems
from tests.support.digits_task import Digits
from tests.support.message_assertions import Mentions

AT = "search.method.autohas"
WIDTHS = {"space": {"model.width": {"choice": [8, 16]}}}

CASES: list[tuple[dict[str, Any], dict[str, Any], str]] = [
    ({}, {"confirm": None}, "search.confirm … null … autohas"),
    ({"quorum": "dynamic"}, {}, "search.method.autohas.quorum … dynamic … gradients … full"),
    ({"quorum": {"static": {"k": 5}}}, {}, "search.method.autohas.quorum.static.k … 5 … 4 candidates"),
    ({"quorum": {"static": {"k": 9}}, "candidates": 8}, {}, "search.method.autohas.quorum.static.k … 9 … 8"),
    ({"steps": 0}, {}, "search.method.autohas.steps: 0 … integer >= 1"),
    ({"candidates": 1}, {}, "search.method.autohas.candidates: 1 … integer >= 2 … null"),
    ({"floor": 1.0}, {}, "search.method.autohas.floor: 1.0 … number >= 0 … < 1"),
    ({"cost": {}}, {}, "search.method.autohas.cost … flops … latency_s"),
    ({"cost": {"flops": 9, "min_share": 0.8}}, {}, "search.method.autohas.cost.min_share … 0.8 … limit"),
    ({"group_by": ["width"]}, WIDTHS, "search.method.autohas.group_by.0 … 'width' … search.space"),
    ({"group_by": ["model.width"], "weights": "fresh"}, WIDTHS, "search.method.autohas.group_by … candidates"),
    ({"weights": "warm"}, {}, "search.method.autohas.weights: 'warm'"),
]


@pytest.mark.parametrize(("options", "keys", "facts"), CASES, ids=[facts[:50] for _, _, facts in CASES])
def test_invalid_options_are_rejected_with_their_message(
    tmp_path: Path, options: dict[str, Any], keys: dict[str, Any], facts: str
) -> None:
    messages = problems(tmp_path, method={"autohas": options}, **keys)
    assert len(messages) == 1, messages
    assert messages[0] == Mentions(facts)


UNUSED: list[tuple[dict[str, Any], dict[str, Any], set[str]]] = [
    ({"renew": 2, "warm_up": 3, "share_steps": 4, "values": 3}, {}, {"renew", "warm_up", "share_steps"}),
    ({"renew": 2, "warm_up": 3, "share_steps": 4, "values": 3, "steps": 5}, WIDTHS, {"renew", "values"}),
    ({"weights": "young", "renew": 2, "warm_up": 3, "share_steps": 4}, {}, set()),
    ({"weights": "young", "renew": 1, "share_steps": 4}, {}, {"share_steps"}),
    ({"weights": "supernet", "steps": 5}, WIDTHS, {"steps"}),
    ({"weights": "supernet", "steps": 5}, {"space": WIDTHS["space"] | GOOD["search"]["space"]}, set()),
    ({}, {"trials": 9, "max_failed_trials": 0}, {"trials", "max_failed_trials"}),
    ({"renew": 5, "share_steps": 1}, {}, set()),
]


@pytest.mark.parametrize(("options", "keys", "unused"), UNUSED)
def test_options_without_effect_are_accepted_with_a_warning(caplog, options, keys, unused):
    search = {"workers": 2, "space": GOOD["search"]["space"], "method": {"autohas": options}, **keys}
    spec = Spec.model_validate({**GOOD, "search": search})
    assert [*get_verb(spec).validate(spec), *get_verb(spec).preflight(spec, None)] == []
    assert {record.args[0].rpartition(".")[2] for record in caplog.records} == unused


@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({}, [999]),
        ({"method": {"autohas": {"weights": "kept"}}}, [999]),
        ({"epochs": 1000}, []),
        ({"space": {"batch_size": {"choice": [8, 5000]}}}, []),
        ({"method": "asha"}, []),
    ],
)
def test_short_trainings_are_accepted_with_a_warning(caplog, keys, steps):
    search = {"workers": 2, **WIDTHS, "method": "autohas", "batch_size": 5000, "epochs": 999, **keys}  # one batch each
    spec = Spec.model_validate({**GOOD, "search": search})
    assert not list(get_verb(spec).preflight(spec, Context(Digits(), 0)))
    assert [record.args[0] for record in caplog.records if record.msg.startswith("warning")] == steps


def settings_of(method: Any, **search: Any) -> Any:
    spec = Spec.model_validate({**GOOD, "search": {**GOOD["search"], "method": method, **search}})
    strategy = get_verb(spec).strategy(spec)
    assert isinstance(strategy, Autohas)
    return strategy.settings


def test_a_hyperparameter_search_defaults_to_fresh_weights() -> None:
    settings = settings_of("autohas")
    assert (settings.weights, settings.warm_up, settings.candidates, settings.steps) == ("fresh", 0, 4, 20)
    assert settings.policy.baseline == "leave_one_out"
    assert settings.final.seeds >= 2


def test_an_architecture_search_defaults_to_warmed_up_shared_weights() -> None:
    width = {"model.width": {"choice": [8, 16]}}
    settings = settings_of({"autohas": {"updates": 40}}, space=width, workers=6)
    assert (settings.weights, settings.warm_up, settings.candidates) == ("kept", 10, 6)
    assert settings_of({"autohas": {"updates": 40, "warm_up": 3}}, space=width).warm_up == 3
    assert settings_of({"autohas": {"weights": "young"}}, space=width).warm_up == 0


def test_more_finalists_than_trials_is_valid(tmp_path: Path) -> None:
    assert problems(tmp_path, method="autohas", trials=1, confirm={"top": 3, "seeds": 2}) == []


@pytest.mark.parametrize(("ends", "count"), [([0.0001, 10], 11), ([0.001, 0.5], 7), ([0.01, 0.1], 5)])
def test_discretized_learning_rates_are_at_most_half_a_decade_apart(ends: list[float], count: int) -> None:
    space = {"optimizer.lr": {"log": ends}, "optimizer.momentum": {"float": [0, 0.9]}}
    assert [len(one.options) for one in settings_of("autohas", space=space).decisions] == [count, 5]
    assert [len(one.options) for one in settings_of({"autohas": {"values": 3}}, space=space).decisions] == [3, 3]
