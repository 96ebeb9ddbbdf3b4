"""An engine killed at any point loses nothing: every strategy and quorum, with and without faults.

Kill positions are seeded; `make soak` draws more of them.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from tests.support.resumable_scenario import (
    MANY_FAULTS,
    NO_FAULTS,
    CrashInjector,
    Outcome,
    Scenario,
    replay_outcome,
    run_to_end,
)
from tests.support.toy_problems.registry import CASES

pytestmark = pytest.mark.simulation


INSTANTS = ("before append", "appended", "handled", "in snapshot", "in rotation", "in resume")
SOAK = os.environ.get("SOAK", "")
"""Seed of a soak; "": the positions of every `make test`."""

MakeScenario = Callable[[], Scenario]


class Uninterrupted(NamedTuple):
    """The outcome of the run without kills, and how often it passes each crash point."""

    end: Outcome
    passed: Mapping[str, int]


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder on a RAM disk if there is one, since the thousands of syncs are not under test."""
    memory = Path("/dev/shm")
    with TemporaryDirectory(dir=memory if memory.is_dir() else None) as folder:
        yield Path(folder)


@pytest.fixture(params=list(CASES))
def case(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=[NO_FAULTS, MANY_FAULTS], ids=["calm", "storm"])
def make_scenario(request: pytest.FixtureRequest, case: str, folder: Path) -> MakeScenario:
    numbers = count()

    def make() -> Scenario:
        scenario = Scenario(folder / str(next(numbers)), CASES[case], request.param, seed=7)
        scenario.folder.mkdir()
        return scenario

    return make


@pytest.fixture
def uninterrupted(make_scenario: MakeScenario) -> Uninterrupted:
    scenario, injector = make_scenario(), CrashInjector()
    _, weights = run_to_end(scenario, injector, survives=True, torn=None)
    end = replay_outcome(scenario)
    assert end.weights == weights
    return Uninterrupted(end, injector.passed)


def positions(case: str, faulty: bool) -> Sequence[int]:
    """Return one position per case, and another with faults, so that every crash point is hit in many cases."""
    if SOAK:
        return range(14 * len(INSTANTS))
    return [(list(CASES).index(case) + 3 * faulty) % len(INSTANTS)]


def cuts(draw: random.Random, position: int, passed: Mapping[str, int]) -> list[tuple[str, int]]:
    """One kill at a random moment, of each kind in turn; where the resume is to be killed, once or twice more."""
    instant = INSTANTS[position % len(INSTANTS)]
    if instant != "in resume":
        return [(instant, draw.randrange(passed[instant]))]
    resumes = [("in resume", draw.randrange(3)) for _ in range(draw.choice([1, 2]))]
    return [("appended", draw.randrange(passed["appended"])), *resumes]


def test_a_killed_and_resumed_run_equals_the_uninterrupted_one(
    make_scenario: MakeScenario, uninterrupted: Uninterrupted, case: str
) -> None:
    """Sometimes the pool survives its engine, and sometimes all in flight is lost."""
    for position in positions(case, make_scenario().faults is MANY_FAULTS):
        scenario = make_scenario()
        seed = f"{case} {position} {'storm' if scenario.faults is MANY_FAULTS else 'calm'} {SOAK}"
        draw = random.Random(seed)
        planned = cuts(draw, position, uninterrupted.passed)
        survives, torn = draw.random() < 0.5, draw if draw.randrange(3) == 0 else None
        kills, weights = run_to_end(scenario, CrashInjector(list(planned)), survives=survives, torn=torn)
        assert kills == len(planned), f"a planned kill did not happen: {seed} {planned}"
        end = replay_outcome(scenario)
        assert weights == end.weights, f"the run and the replay of its journal differ: {seed} {planned}"
        if survives:
            assert end == uninterrupted.end, f"the resumed run is not the uninterrupted one: {seed} {planned}"
        rmtree(scenario.folder)
