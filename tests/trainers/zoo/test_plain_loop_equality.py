"""Every verb trains every zoo model like a plain loop, bit for bit, or rejects it with a reason."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ripieno.trainers import Context, Split, Tensors, fingerprint, make_deterministic
from ripieno.trainers.dry_run import DryRunPlan, run_dry_run
from ripieno.trainers.errors import ModelChanged, ModelUnsupported
from ripieno.trainers.tensors.safetensors_encoding import same_bits
from tests.trainers.zoo.model_case import SAMPLES, CaseTask, ModelCase
from tests.trainers.zoo.plain_loop_comparison import (
    ADAMW,
    BATCH,
    SEED,
    CaseRunner,
    Compared,
    compare_client_update,
    compare_gradient_steps,
    compare_local_steps,
    compare_trial,
    get_full_state,
    save_and_reload,
    validation_loss,
)
from tests.trainers.zoo.tasks import FAMILIES

pytestmark = pytest.mark.integration


CASES: list[ModelCase] = [
    case for family in FAMILIES for case in import_module(f"tests.trainers.zoo.families.{family}").CASES
]
REFUSED = [case for case in CASES if case.refused]
CHANGING = [case for case in CASES if case.changes]
TRAINED = [case for case in CASES if not (case.refused or case.changes or case.hidden_state)]
LOCALLY = [case for case in CASES if not (case.refused or case.fails_locally or case.hidden_state)]
HIDDEN_STATE = "register_buffer"


@pytest.fixture(autouse=True)
def one_deterministic_thread() -> Iterator[None]:
    threads, deterministic = torch.get_num_threads(), torch.are_deterministic_algorithms_enabled()
    make_deterministic(threads=1)
    yield
    torch.set_num_threads(threads)
    torch.use_deterministic_algorithms(deterministic)


def require_same(compared: Compared) -> None:
    assert compared.ours.keys() == compared.plain.keys()
    pairs = {name: (tensor, compared.plain[name]) for name, tensor in compared.ours.items()}
    assert [name for name, (ours, plain) in pairs.items() if not same_bits(ours, plain)] == []


@pytest.mark.parametrize("case", TRAINED, ids=str)
def test_single_worker_gradients_file_evaluation_and_replay_equal_the_plain_loop(
    case: ModelCase, tmp_path: Path
) -> None:
    def check_validation(runner: CaseRunner, weights: Tensors, plain: nn.Module) -> None:
        for _ in range(2):
            _, metrics = runner.run("evaluate", {"weights": weights}, split="validation", start=0, count=SAMPLES)
        assert metrics["loss"] == validation_loss(runner, plain)
        loaded = save_and_reload(runner, weights, tmp_path)
        require_same(Compared(get_full_state(loaded), runner.named(weights)))
        assert metrics["loss"] == validation_loss(runner, loaded)
        other_runner = CaseRunner(case)
        other_runner.work_id = runner.work_id
        assert fingerprint(other_runner.gradient(weights, 5)) == fingerprint(runner.gradient(weights, 5))

    require_same(compare_gradient_steps(case, check_validation))


def in_turn() -> Iterator[Any]:
    """Yield one verb per model for regular runs, and the others for `make soak`."""
    for number, case in enumerate(LOCALLY):
        for turn, verb in enumerate([compare_local_steps, compare_client_update, compare_trial]):
            marks = [pytest.mark.soak] if (number - turn) % 3 else []
            yield pytest.param(case, verb, id=f"{case}-{verb.__name__}", marks=marks)


@pytest.mark.parametrize(("case", "verb"), list(in_turn()))
def test_local_training_is_the_plain_loop(case: ModelCase, verb: Callable[[ModelCase], Compared]) -> None:
    require_same(verb(case))


@pytest.mark.parametrize("case", REFUSED, ids=str)
def test_a_model_that_cannot_be_saved_is_rejected_before_training(case: ModelCase) -> None:
    with pytest.raises(ModelUnsupported, match=case.refused):
        CaseRunner(case).initialize(ADAMW)
    with pytest.raises(ModelUnsupported, match=case.refused):
        compare_trial(case)


@pytest.mark.parametrize("case", CHANGING, ids=str)
def test_a_module_that_changes_its_parameters_is_refused_by_name_at_the_first_gradient(case: ModelCase) -> None:
    runner = CaseRunner(case)
    weights = runner.initialize(ADAMW)["weights"]
    with pytest.raises(ModelChanged, match=case.changes):
        runner.gradient(weights, 0)
    if case.fails_locally:
        with pytest.raises(ModelChanged, match=case.changes):
            compare_client_update(case)


@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_dry_run_rejects_exactly_the_untrainable_models(case: ModelCase) -> None:
    part = DryRunPlan(
        model={},
        trained_splits=(Split.TRAIN,),
        batch_size=BATCH,
        separate_aggregator=True,
        optimizers={"optimizer": ADAMW},
    )
    messages = [finding.problem for finding in run_dry_run(Context(CaseTask(case), SEED), part)[0]]
    assert len(messages) == (case not in TRAINED), messages
    if case.changes or case.hidden_state:
        assert re.search(case.changes or HIDDEN_STATE, messages[0])


def test_the_zoo_has_at_least_60_distinct_models() -> None:
    assert len({case.name for case in CASES}) == len(CASES) >= 60
