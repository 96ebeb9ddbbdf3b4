"""Worker process settings, and pickling of errors."""

from __future__ import annotations

import inspect
import json
import pickle
import random
from itertools import product

import numpy
import pytest
import torch

from ripieno import trainers
from ripieno.trainers import errors, keep_freed_memory, machine, make_deterministic, rng_seeding
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs

EXAMPLES = [
    errors.TaskInvalid("a.b:C", "no such module"),
    errors.TaskArgumentsInvalid({"noise": "is missing"}),
    errors.ArgumentInvalid("Mine", "widht", ("width",)),
    errors.SecretUnset("HF_TOKEN"),
    errors.WeightReadLate(),
    errors.OptimizerInvalid("sdg", "unknown"),
    errors.DataInvalid("train.gz", "is damaged"),
    errors.LabelsMissing("its samples are not pairs of inputs and label"),
    errors.ClientIdsMissing("it has 3 clients for 10 samples"),
    errors.PartitionImpossible(10, 5, 3),
    errors.SamplesMissing("test", 200, 100),
    errors.BlockMissing(3, 64, 100),
    errors.FreezePatternUnmatched("encoder.*", ("head.weight", "head.bias")),
    errors.ModelUnsupported("it has no parameters"),
    errors.BatchDivided("a batch is divided", {"training": 4}),
    errors.ModelChanged("layer.weight", "is frozen, and was changed", "Make it a buffer"),
    errors.HookInvalid("Task.after_step", "returned a list"),
    errors.NotVectorizable("layer 'norm' looks at several samples"),
    errors.WeightsMismatch("weights", "3 parameters", "4 parameters"),
    errors.ShardMissing("the weights"),
    errors.MetricsInvalid("Task.metrics", "None as 'f1', which is no number"),
    errors.RebatchRefused("search.rebatch", "Task.sample_costs returns None"),
    errors.CostsInvalid("-1 for sample 3"),
    errors.OrderInvalid("int64 [9] for 10 samples"),
    errors.ClientTooSmall("7", "it has no training samples"),
    errors.ClientResultInvalid("0 examples"),
    errors.ClientStateLost("the Flower app changes Context.state in evaluate"),
    errors.ClientCannotEvaluate(),
    errors.FlowerAppInvalid("run_config", "is 3, but must be a mapping"),
    errors.AccountantMissing(),
    errors.SecureSumRefused("north", "it has forgotten its keys"),
    errors.ValueDamaged("3 bytes"),
    errors.DtypeUnsupported("layer.weight", "F8_E4M3"),
    errors.KindUnknown("gradiant", ("gradient",)),
    errors.RuleInvalid("rules:Mine", "returned other shapes"),
    errors.RuleUnknown("fedavgg", ("fedavg",)),
    errors.ScheduleInvalid("CosineLR", "unknown"),
    errors.ExchangeAborted("connection reset"),
    errors.BackwardTimeout("no progress for 10 s"),
    errors.ReplicasDiffer("the workers have different weights"),
    errors.OverlapUnsafe("layer.weight"),
    errors.Interrupted(3, 8),
    errors.NonFinite("loss", 1, 2),
    errors.AggregationDiverged("fedlaw_paper"),
    errors.ClientDiverged("7", 1, 2),
    errors.Overflowed(),
    errors.PredictionsInvalid("their shapes differ"),
]


def test_every_error_has_a_docstring_and_an_example() -> None:
    classes = {value for _, value in inspect.getmembers(errors, inspect.isclass) if value.__module__ == errors.__name__}
    assert classes - {errors.TrainersError} == {type(example) for example in EXAMPLES}
    assert all(value.__doc__ for value in classes)


@pytest.mark.parametrize("error", EXAMPLES, ids=lambda error: type(error).__name__)
def test_errors_survive_pickling(error: errors.TrainersError) -> None:
    again = pickle.loads(pickle.dumps(error))
    assert (type(again), str(again), vars(again)) == (type(error), str(error), vars(error))


def test_all_public_names_exist() -> None:
    assert all(hasattr(trainers, name) for name in trainers.__all__)
    assert trainers.__all__ == sorted(trainers.__all__, key=lambda name: (not name.isupper(), name[0].islower(), name))


def test_machine_info_is_json_and_includes_the_thread_count() -> None:
    make_deterministic(threads=1)
    described = json.loads(json.dumps(machine(torch.device("cpu"))))
    assert described["threads"] == 1
    assert described["torch"] == torch.__version__


def test_make_deterministic_enables_deterministic_algorithms() -> None:
    make_deterministic(threads=1)
    assert torch.are_deterministic_algorithms_enabled()


def test_keep_freed_memory_can_be_called_repeatedly() -> None:
    keep_freed_memory()
    keep_freed_memory()


def draws() -> list[float]:
    return [torch.rand(()).item(), random.random(), float(numpy.random.rand())]


@pytest.mark.parametrize("claimed", [False, True])
def test_seeding_reaches_every_global_generator_and_is_undone(claimed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rng_seeding, "_claimed", claimed)
    cpu = torch.device("cpu")
    with seed_rngs(5, cpu):
        outer = draws()
        with seed_rngs(6, cpu):
            assert draws() != outer
        after = draws()
    with seed_rngs(5, cpu):
        assert draws() == outer
        assert draws() == after


def test_the_users_rng_state_is_preserved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rng_seeding, "_claimed", False)
    with seed_rngs(4, torch.device("cpu")):
        undisturbed = [draws() for _ in range(2)]
    torch.manual_seed(4)
    random.seed(4)
    numpy.random.seed(4)
    before = draws()
    with seed_rngs(6, torch.device("cpu")):
        draws()
    assert [before, draws()] == undisturbed


def test_seeding_equals_torchs_own() -> None:
    with seed_rngs(2**62, torch.device("cpu")):
        ours = torch.rand(3)
    torch.manual_seed(2**62)
    assert torch.equal(torch.rand(3), ours)


def test_derived_seeds_differ_by_seed_purpose_and_number() -> None:
    inputs = product(range(10), ("epoch", "work"), range(9))
    seeds = {derive_seed(seed, purpose, number) for seed, purpose, number in inputs}
    assert len(seeds) == 180
    assert all(0 <= seed < 2**63 for seed in seeds)
