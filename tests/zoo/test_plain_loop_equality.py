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
from tests.zoo.model_case import SAMPLES, Animal, Cage
from tests.zoo.plain_loop_comparison import (
    ADAMW,
    BATCH,
    SEED,
    Compared,
    Keeper,
    by_epochs,
    by_gradients,
    by_local_steps,
    by_trial,
    state_of,
    through_a_file,
    validation_loss,
)
from tests.zoo.tasks import FAMILIES

ANIMALS: list[Animal] = [
    animal for family in FAMILIES for animal in import_module(f"tests.zoo.families.{family}").ANIMALS
]
REFUSED = [animal for animal in ANIMALS if animal.refused]
CHANGING = [animal for animal in ANIMALS if animal.changes]
TRAINED = [animal for animal in ANIMALS if not (animal.refused or animal.changes or animal.outside)]
LOCALLY = [animal for animal in ANIMALS if not (animal.refused or animal.locally_too or animal.outside)]
OUTSIDE = "register_buffer"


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


@pytest.mark.parametrize("animal", TRAINED, ids=str)
def test_gradients_of_one_worker_are_the_plain_loop_and_so_are_file_evaluation_and_replay(
    animal: Animal, tmp_path: Path
) -> None:
    def judged(keeper: Keeper, weights: Tensors, plain: nn.Module) -> None:
        for _ in range(2):
            _, metrics = keeper.run("evaluate", {"weights": weights}, split="validation", start=0, count=SAMPLES)
        assert metrics["loss"] == validation_loss(keeper, plain)
        loaded = through_a_file(keeper, weights, tmp_path)
        require_same(Compared(state_of(loaded), keeper.named(weights)))
        assert metrics["loss"] == validation_loss(keeper, loaded)
        elsewhere = Keeper(animal)
        elsewhere.work_id = keeper.work_id
        assert fingerprint(elsewhere.gradient(weights, 5)) == fingerprint(keeper.gradient(weights, 5))

    require_same(by_gradients(animal, judged))


def in_turn() -> Iterator[Any]:
    """Of each animal one verb in every `make test`, and all in `make soak`."""
    for number, animal in enumerate(LOCALLY):
        for turn, verb in enumerate([by_local_steps, by_epochs, by_trial]):
            marks = [pytest.mark.soak] if (number - turn) % 3 else []
            yield pytest.param(animal, verb, id=f"{animal}-{verb.__name__}", marks=marks)


@pytest.mark.parametrize(("animal", "verb"), list(in_turn()))
def test_local_training_is_the_plain_loop(animal: Animal, verb: Callable[[Animal], Compared]) -> None:
    require_same(verb(animal))


@pytest.mark.parametrize("animal", REFUSED, ids=str)
def test_what_no_file_could_hold_is_refused_before_anything_is_trained(animal: Animal) -> None:
    with pytest.raises(ModelUnsupported, match=animal.refused):
        Keeper(animal).born(ADAMW)
    with pytest.raises(ModelUnsupported, match=animal.refused):
        by_trial(animal)


@pytest.mark.parametrize("animal", CHANGING, ids=str)
def test_a_module_that_changes_its_parameters_is_refused_by_name_at_the_first_gradient(animal: Animal) -> None:
    keeper = Keeper(animal)
    weights = keeper.born(ADAMW)["weights"]
    with pytest.raises(ModelChanged, match=animal.changes):
        keeper.gradient(weights, 0)
    if animal.locally_too:
        with pytest.raises(ModelChanged, match=animal.changes):
            by_epochs(animal)


@pytest.mark.parametrize("animal", ANIMALS, ids=str)
def test_the_gate_tells_all_that_cannot_be_trained_and_nothing_else(animal: Animal) -> None:
    part = DryRunPlan(
        model={},
        trained_splits=(Split.TRAIN,),
        batch_size=BATCH,
        separate_aggregator=True,
        optimizers={"optimizer": ADAMW},
    )
    told = [finding.problem for finding in run_dry_run(Context(Cage(animal), SEED), part)[0]]
    assert len(told) == (animal not in TRAINED), told
    if animal.changes or animal.outside:
        assert re.search(animal.changes or OUTSIDE, told[0])


def test_the_zoo_is_large() -> None:
    assert len({animal.name for animal in ANIMALS}) == len(ANIMALS) >= 60
