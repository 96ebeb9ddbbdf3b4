"""W&B sweep files as specs."""

import math

import pytest
import yaml

from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.spec import SpecInvalid

SWEEP = {"program": "train.py", "method": "bayes", "metric": {"name": "score"}, "parameters": {"x": {"values": [1, 2]}}}


@pytest.fixture
def read(tmp_path):
    def read(**changes):
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(SWEEP | changes))
        return check_statically(tmp_path / "sweep.yaml", ["search.workers=3"]).search

    return read


def test_a_sweep_becomes_a_search_over_its_program(read):
    parameters = {
        "depth": {"min": 1, "max": 4},
        "dropout": {"min": 0, "max": 0.5},
        "optimizer": {"parameters": {"lr": {"distribution": "log_uniform", "min": -3, "max": 0}}},
        "batch-size": {"distribution": "q_uniform", "min": 16, "max": 48, "q": 16},
        "augment": {"value": True},
    }
    search = read(parameters=parameters, run_cap=50, early_terminate={"type": "hyperband", "max_iter": 27, "s": 2})
    assert search.space == {
        "depth": {"int": [1, 4]},
        "dropout": {"float": [0, 0.5]},
        "optimizer.lr": {"log": [math.exp(-3), 1]},
        "batch-size": {"choice": [16, 32, 48]},
        "augment": {"choice": [True]},
    }
    assert (search.trials, search.workers, search.mode) == (50, 3, "min")
    assert search.command == ["python", "train.py", "${args}"]
    assert search.wandb.nested == ["optimizer"]
    assert (search.method.name, search.method.options.first, search.sampler) == ("asha", 3, "tpe")


def test_keys_that_change_no_trial_are_accepted(read):
    assert read(entity="team", name="first", description="text", controller={"type": "local"}) == read()


def test_a_key_that_wandb_does_not_know_is_named_in_a_warning(read, caplog):
    assert read(RUN=10, runcap=5) == read()
    unknown, misspelled = caplog.messages
    assert "RUN" in unknown
    assert "run_cap" in misspelled


def test_a_config_group_is_searched_with_a_key_inside_it(read):
    parameters = {"solver": {"values": ["sgd", "adam"]}, "solver.rate": {"min": 0.01, "max": 0.1}}
    assert list(read(parameters=parameters).space) == ["solver", "solver.rate"]


@pytest.mark.parametrize(
    ("changes", "keys"),
    [
        ({"scheduler": {"job": "a"}}, ("scheduler",)),
        ({"method": ["bayes"]}, ("method",)),
        ({"metric": {"name": "score", "impute": "worst"}}, ("metric", "impute")),
        ({"metric": None}, ("metric",)),
        ({"command": ["fit", "${args_yaml}", "${args}"]}, ("command", 1)),
        ({"command": "tool ${args}"}, ("command",)),
        ({"early_terminate": {"type": "hyperband"}}, ("early_terminate",)),
        ({"parameters": [1]}, ("parameters",)),
        ({"parameters": {"x": 1}}, ("parameters", "x")),
        ({"parameters": {"x": {"min": "a", "max": 1}}}, ("parameters", "x")),
        ({"parameters": {"x": {"distribution": "normal", "mu": 1}}}, ("parameters", "x", "distribution")),
        ({"parameters": {"x": {"values": [1], "probabilities": [1]}}}, ("parameters", "x", "probabilities")),
        ({"method": "grid", "parameters": {"x": {"min": 0.0, "max": 1.0}}}, ("parameters", "x")),
    ],
)
def test_an_unsupported_key_is_rejected_by_name(read, changes, keys):
    with pytest.raises(SpecInvalid) as invalid:
        read(**changes)
    assert [problem.keys for problem in invalid.value.problems] == [keys]


def test_values_are_those_of_pyyaml_which_wandb_uses(tmp_path):
    text = "program: a.py\nmethod: grid\nparameters: {a: {values: [yes, no, 'no', 010]}, b: {values: [Off, on]}}"
    (tmp_path / "sweep.yaml").write_text(text)
    expected = {name: {"choice": own["values"]} for name, own in yaml.safe_load(text)["parameters"].items()}
    assert check_statically(tmp_path / "sweep.yaml").search.space == expected
