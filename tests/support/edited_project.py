"""A project that tests edit while its runs wait or train. The names of its modules start with `kept_`."""

import subprocess
import sys
from pathlib import Path

import pytest

TASK = """
from pathlib import Path

from torch import nn
from torch.utils.data import Subset

from ripieno import Task
from ripieno.data import digits


class Digits(Task):
    def model(self):
        from kept_layers import make_activation

        return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), make_activation(), nn.Linear(16, 10))

    def data(self, split):
        rows = int(Path(__file__).with_name("rows.txt").read_text())
        return Subset(digits(split), range(rows)) if split == "train" else digits(split)
"""
LAYERS = """
from torch import nn


def make_activation():
    return nn.ReLU()
"""
FILES = {"kept_task.py": TASK, "kept_layers.py": LAYERS, "rows.txt": "600"}
TRAIN = {"workers": 1, "epochs": 2, "batch_size": 100, "optimizer": {"name": "adamw", "lr": 0.03}}
SPEC = {"task": "kept_task:Digits", "train": TRAIN}


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty working directory on the import path."""
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
    yield folder
    for name in [name for name in sys.modules if name.startswith("kept_")]:
        del sys.modules[name]


def set_activation(name, folder=Path()):
    (folder / "kept_layers.py").write_text(LAYERS.replace("ReLU", name))


def commit_all():
    """Commit the working directory to a new repository, and return the commit."""
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"]):
        subprocess.run([*git, *words], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()


def compute_test_loss(predict):
    """Return the loss of a function of the test images, by plain PyTorch."""
    import torch

    from ripieno import Split
    from ripieno.data import digits

    images, labels = next(iter(torch.utils.data.DataLoader(digits(Split.TEST), batch_size=10_000)))
    return torch.nn.functional.cross_entropy(torch.as_tensor(predict(images)), labels).item()
