"""A search that names no method uses ASHA with TPE, and one of an earlier release keeps plain ASHA."""

import json
from statistics import median

import pytest

from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.runs.from_python.script_call_identity import identify_call
from ripieno.orchestrator.search.verb_definition import build_searcher
from ripieno.orchestrator.spec import Spec

TASK = "tests.support.digits_task:Digits"
SEARCH = {"workers": 1, "space": {"optimizer.lr": {"float": [0.01, 1.0]}}}


def make_spec(top=None, **keys):
    return Spec.model_validate({"task": TASK, "search": {**SEARCH, **keys}, **(top or {})})


def list_rates(spec):
    """Return the rate of each trial, if 0.3 is the best one."""
    searcher, rates = build_searcher(spec), {}
    while (segment := searcher.next()) is not None:
        rate = rates[segment.trial] = segment.config["optimizer.lr"]
        searcher.told(segment.trial, -abs(rate - 0.3))
    return list(rates.values())


def test_the_default_learns_from_results_and_a_named_asha_does_not():
    default, named = (list_rates(make_spec(trials=20, **keys)) for keys in ({}, {"method": "asha"}))
    assert default == list_rates(make_spec(trials=20, method={"asha": {"propose": "tpe"}}))
    assert named == list_rates(make_spec(trials=20, method="random"))
    errors = [median(abs(rate - 0.3) for rate in rates[10:20]) for rates in (default, named)]
    assert errors[0] < errors[1] / 2


@pytest.mark.parametrize(("behavior", "sampler"), [(1, "random"), (6, "random"), (7, "tpe")])
def test_a_queued_spec_has_the_default_of_its_release(behavior, sampler):
    spec = parse_stored({"task": TASK, "behavior": behavior, "search": SEARCH, "then": [{"search": SEARCH}]})
    for one in (spec, parse_stored(json.loads(spec.model_dump_json()))):
        assert [(stage.search.method.name, stage.search.sampler) for stage in (one, *one.then)] == [
            ("asha", sampler)
        ] * 2


def test_an_optuna_objective_of_an_earlier_release_keeps_optunas_default():
    spec = parse_stored({"behavior": 6, "search": {"workers": 1, "objective": "module:function"}})
    assert spec.search.method.name == "median"


def test_a_scripts_search_keeps_its_identity_across_the_upgrade():
    keys = [identify_call(make_spec(**named)).partition("-")[0] for named in ({"method": "asha"}, {})]
    assert keys[0] == keys[1]
