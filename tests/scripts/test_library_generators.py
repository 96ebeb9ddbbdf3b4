"""A resumed script draws the same numbers from an installed library's generators, or starts again."""

import pytest

from tests.support.own_loops.written import STEPS, run_script, write_script

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]
SOAK = pytest.mark.soak

LIBRARY = """
import functools, random, threading
import numpy as np
import torch

_python = random.Random(0)
_gauss = random.Random(1).gauss
_table = {"noise": [np.random.RandomState(2)]}
_local = threading.local()
_local.rng = random.Random(3)

class Jitter:
    rng = np.random.default_rng(4)

class Noise:
    __slots__ = ("generator",)
    def __init__(self):
        self.generator = torch.Generator().manual_seed(5)

_noise = Noise()

def _make(rng):
    return lambda: rng.random()

_closure = _make(random.Random(6))
_partial = functools.partial(random.Random(7).uniform, 0, 1)

@functools.cache
def _get_cached():
    return random.Random(8)

_get_cached()

def draw(default=random.Random(9)):
    python = _python.random() + _gauss(0, 1) + _local.rng.random() + _closure() + _partial() + default.random()
    others = _table["noise"][0].rand() + Jitter.rng.random() + torch.rand((), generator=_noise.generator).item()
    return (python + others + _get_cached().random()) / 10
"""
LAZY = """
import random
_rng = None

def draw():
    global _rng
    _rng = _rng or random.Random(0)
    return _rng.random()
"""
TOP = "import importlib, sys; sys.path.append(str(Path('site-packages').absolute()))\n"
IN_LOOP = "(model(features) * {draw} - targets).square().mean()"
IN_WORKERS = """
class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(data)
    def __getitem__(self, index):
        return data[index][0] * {draw}, data[index][1]
loader = DataLoader(Noisy(), 2, sampler=loader.sampler, num_workers=2)
"""


def run(folder, library, place, is_imported):
    draw = "augment.draw()" if is_imported else "importlib.import_module('augment').draw()"
    parts = {"setup": IN_WORKERS.format(draw=draw)} if place == "workers" else {"loss": IN_LOOP.format(draw=draw)}
    text = write_script(is_declared=True, top=TOP + "import augment" * is_imported, **parts)
    files = {"site-packages/augment.py": library}
    resumed = run_script(folder / "stopped", text, (7, 13), files=files)
    assert resumed.result == run_script(folder / "plain", text, files=files, saves=False).result, resumed.output
    return resumed


@pytest.mark.parametrize(
    ("place", "is_imported"),
    [("loop", True), pytest.param("loop", False, marks=SOAK), pytest.param("workers", True, marks=SOAK)],
)
def test_a_librarys_generators_continue(tmp_path, place, is_imported):
    resumed = run(tmp_path, LIBRARY, place, is_imported)
    assert resumed.steps == STEPS, resumed.output


@SOAK
@pytest.mark.parametrize("is_imported", [True, False], ids=["at the top", "in the loop"])
@pytest.mark.parametrize("place", ["loop", "workers"])
def test_a_generator_that_a_library_creates_at_its_first_call_changes_no_result(tmp_path, place, is_imported):
    run(tmp_path, LAZY, place, is_imported)
