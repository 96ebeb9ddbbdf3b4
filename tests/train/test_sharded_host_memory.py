"""In a sharded run, no process outside the gang holds the model: not to check, initialize, evaluate or save it."""

import json
import re
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from safetensors.torch import load_file, save_file

from tests.support.forked_command import start_command

pytestmark = pytest.mark.e2e


LAYERS, WIDTH = 48, 1024
MODEL_BYTES = 4 * LAYERS * WIDTH * WIDTH
TASK = f"""
import os
from pathlib import Path

import torch
from torch import nn

from ripieno import Task
from ripieno.trainers.dry_run import state_dict_completeness

state_dict_completeness.MAX_MODEL_BYTES = {MODEL_BYTES // 8}  # treat this model as a large one
if "RANK" not in os.environ:
    (Path(__file__).parent / "processes" / str(os.getpid())).touch()


class Stack(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear({WIDTH}, {WIDTH}, bias=False) for _ in range({LAYERS}))

    def forward(self, x):
        for layer in self.layers:
            x = x + layer(x) / {LAYERS}
        return x


class Deep(Task):
    def model(self):
        return Stack()

    def data(self, split):
        return torch.utils.data.TensorDataset(torch.randn(2, {WIDTH}), torch.arange(2))
"""


def measure_growth(run, folder):
    """Return the most that each process's anonymous memory grew after it was first seen, until the run ends."""
    first, growth = {}, {}
    while run.poll() is None:
        pids = [int(file.name) for file in folder.iterdir()]
        for pid in [*pids, run.pid] if pids else ():
            with suppress(OSError, TypeError):  # it has exited
                now = 1024 * int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
                growth[pid] = max(growth.get(pid, 0), now - first.setdefault(pid, now))
        time.sleep(0.02)
    return growth


@pytest.mark.parametrize(
    "options",
    [
        {"trainer": "fsdp", "start": "start.safetensors"},
        pytest.param({"trainer": {"deepspeed": {"stage": 3}}, "frozen": ["layers.?.*"]}, marks=pytest.mark.soak),
    ],
    ids=["fsdp from a file", "zero 3 from random and frozen weights"],
)
def test_only_the_ranks_hold_weights(options, tmp_path):
    (tmp_path / "processes").mkdir()
    (tmp_path / "deep.py").write_text(TASK)
    torch.manual_seed(1)
    weight = torch.randn(WIDTH, WIDTH) / 32
    if "start" in options:
        save_file({f"layers.{n}.weight": weight + n / 1e4 for n in range(LAYERS)}, tmp_path / options["start"])
    train = {"workers": 1, "batch_size": 2, "epochs": 1, "exchange": "collective", **options}
    spec = {"task": "deep:Deep", "resources": {"per_worker": {"cpu": 2}}, "tracking": {"enabled": False}}
    (tmp_path / "spec.json").write_text(
        json.dumps(spec | {"train": train | {"optimizer": {"name": "sgd", "lr": 1e-3}}})
    )
    with TemporaryDirectory(dir="/tmp") as disk:
        words, variables = ("run", "spec.json", "--name", "r"), {"RIPIENO_SHARED_DIR": disk}
        with start_command(*words, output=tmp_path / "output", folder=tmp_path, environment=variables) as run:
            growth = measure_growth(run, tmp_path / "processes")
        assert run.returncode == 0, run.read_output()
        assert not list(Path(disk).iterdir())
    assert len(growth) >= 4  # the engine, the dry run, the aggregator and the worker's first process
    assert max(growth.values()) < MODEL_BYTES / 2
    assert json.loads((tmp_path / "runs" / "r" / "outcome.json").read_text())["total_memory_bytes"] > 0
    saved = load_file(tmp_path / "runs" / "r" / "model.safetensors")
    assert len(saved) == LAYERS
    if "start" in options:
        assert 0 < (saved["layers.47.weight"] - (weight + 47 / 1e4)).abs().max() < 1e-3
