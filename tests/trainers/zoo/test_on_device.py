"""The zoo and the gallery give the CPU's values on the stand-in GPU."""

import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import yaml

from ripieno.trainers import Context, Split, load_task, make_deterministic, run_kind
from ripieno.trainers.dry_run import DryRunPlan, run_dry_run
from tests.support import standin
from tests.support.standin.cpu_comparison import compare_with_cpu
from tests.trainers.zoo.model_case import CaseTask
from tests.trainers.zoo.test_plain_loop_equality import TRAINED
from tests.trainers.zoo.test_verbs import SECTIONS

pytestmark = [pytest.mark.integration, pytest.mark.standin(cpu_rng=True)]

GALLERY = Path(__file__).parents[3] / "examples" / "gallery"
SGD = {"name": "sgd", "lr": 0.01, "momentum": 0.9}


def sample(values, every):
    """Mark all but every n-th value `soak`."""
    return [pytest.param(value, marks=[pytest.mark.soak] if n % every else []) for n, value in enumerate(values)]


def find_model_case(name):
    if name == "graph":
        pytest.skip("the stand-in has no sparse tensors")
    return next(case for case in TRAINED if case.name == name)


def compare_training(task, determinism="strict"):
    """Compare a gradient, local steps and an evaluation with the CPU's, and require a clean dry run."""
    make_deterministic(1, determinism)
    weights = run_kind("init", {}, {"model": {}}, Context(task, 0))[0]
    work = {
        "gradient": {"epoch": 0, "block": 0, "batch_size": 8},
        "local_steps": {"blocks": [[0, 0, 2]], "batch_size": 8, "stop_after": 2, "optimizer": SGD},
        "evaluate": {"split": "test", "start": 0, "count": 8},
    }
    contexts = [Context(task, 0), Context(task, 0, standin.get_device())]
    for kind, params in work.items():
        expected, found = (run_kind(kind, weights, {"model": {}, **params}, context) for context in contexts)
        torch.testing.assert_close(found[0], expected[0], rtol=1e-3, atol=1e-4)
        assert found[1] == pytest.approx(expected[1], rel=1e-3, abs=1e-4)
    plan = DryRunPlan({}, (Split.TRAIN,), batch_size=8, separate_aggregator=True, optimizers={"optimizer": SGD})
    assert run_dry_run(contexts[1], plan, determinism)[0] == ()


@pytest.mark.parametrize("name", sample(map(str, TRAINED), every=20))
def test_a_zoo_model_trains(name):
    compare_training(CaseTask(find_model_case(name)), "off" if name == "ctc" else "strict")  # as on CUDA


@pytest.mark.parametrize("name", sample(sorted(file.stem for file in GALLERY.glob("*.yaml")), every=25))
def test_a_gallery_task_trains(name):
    sys.path.insert(0, str(GALLERY))
    compare_training(load_task(yaml.safe_load((GALLERY / f"{name}.yaml").read_text())["task"]))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "verb"), [(str(one), [*SECTIONS][n % 4]) for n, one in enumerate(TRAINED) if one.name != "ctc"]
)
def test_a_zoo_model_runs_under_each_verb(name, verb):
    compare_with_cpu(partial(CaseTask, find_model_case(name)), verb, SECTIONS[verb])
