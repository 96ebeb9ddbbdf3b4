"""Parts of a script's ranks that need no second process."""

import random
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from ripieno.errors import LoopError
from ripieno.orchestrator.scripts.loading.data_comparison import compare_fingerprints, take_fingerprint
from ripieno.orchestrator.scripts.ranks import engine_link
from ripieno.orchestrator.scripts.ranks.start_prefix import open_start_store
from ripieno.orchestrator.scripts.replica.random_generators import RandomGenerators
from ripieno.orchestrator.scripts.script_lines import find_library, find_line
from tests.support import standin


@dataclass(slots=True)
class Slotted:
    value: object


def make_cycle(number):
    node = SimpleNamespace(lock=threading.Lock(), transform=lambda: None, generator=np.random.default_rng())
    node.neighbors = [node, Slotted(number)]
    return node


SAMPLES = {
    "slots": lambda number: Slotted(torch.tensor(number)),
    "cycle": make_cycle,
    "path": lambda number: Path(f"{number}.png"),
    "set": lambda number: {"word", number},
    "sparse": lambda number: torch.eye(3)[number].to_sparse(),
    "complex": lambda number: torch.tensor(number * 1j),
    "texts": lambda number: np.array([str(number)]),
}


@pytest.mark.parametrize("kind", SAMPLES)
def test_samples_that_are_objects_are_compared_by_their_contents(kind):
    first, same, other = (take_fingerprint(DataLoader([SAMPLES[kind](number)]), [0]) for number in (1, 1, 2))
    assert not compare_fingerprints({0: first, 1: same}, [0])
    assert compare_fingerprints({0: first, 1: other}, [0])


def test_a_call_from_an_installed_package_is_traced_to_the_script(tmp_path):
    file = tmp_path / "site-packages" / "tuning.py"
    file.parent.mkdir()
    file.write_text("def call(function): return function()")
    call = runpy.run_path(str(file), run_name="tuning")["call"]
    assert call(find_line) == find_line()
    assert find_line().startswith(Path(__file__).name)
    assert (call(find_library), find_library()) == ("tuning", "")


def test_each_start_gets_its_own_part_of_a_kept_store():
    shared = dist.HashStore()
    for _ in range(3):
        with ThreadPoolExecutor(3) as threads:
            stores = threads.map(lambda rank: open_start_store(shared, "call", rank, 3), range(3))
        assert [store.add("count", 1) for store in stores] == [1, 2, 3]
    shared.set_timeout(timedelta(seconds=0.05))
    for rank, missing in ((0, "ranks 1, 2"), (1, "rank 0")):
        with pytest.raises(LoopError, match=missing):
            open_start_store(shared, "call", rank, 3)


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_replacement_draws_new_numbers_unless_its_script_restores_the_generators(is_restored):
    def draw():
        random.seed(3)
        np.random.seed(3)
        torch.manual_seed(3)
        generators = RandomGenerators(torch.device("cpu"))
        with generators.watch_restoring():
            random.seed(3 + is_restored)
        generators.reseed()
        assert torch.initial_seed() == 3
        return random.random(), np.random.rand(), torch.rand((), dtype=torch.float64).item()

    assert np.equal(draw(), draw()).tolist() == [is_restored] * 3


@pytest.mark.standin
def test_a_replacement_draws_new_numbers_on_its_gpu():
    def draw():
        torch.manual_seed(3)
        generators = RandomGenerators(standin.get_device())
        with generators.watch_restoring():
            pass
        generators.reseed()
        return torch.rand(4, device=standin.get_device()).tolist()

    assert draw() != draw()


def test_a_rank_that_does_not_report_yet_stops_only_once_the_engine_has_its_steps(monkeypatch):
    unreported = [1, 2, 3]
    link = object.__new__(engine_link.EngineLink)
    link._rank = SimpleNamespace(steps=SimpleNamespace(records=unreported))
    link._terms = engine_link.RankTerms(reports=False)
    monkeypatch.setattr(engine_link, "sleep", lambda _: unreported.pop())
    link._flush()
    assert not unreported
