"""What a worker on another host prints and logs reaches the run, also if the worker crashes."""

import json

import pytest

from benchmarks.testbed import Hosts, RayCluster, find_missing_requirement

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]

TASK = """
import ctypes, os, ripieno, torch
from ripieno.data import digits

class T(ripieno.Task):
    calls = 0
    def model(self):
        return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    def data(self, split):
        return digits(split)
    def loss(self, model, batch):
        self.calls += model.training
        if self.calls == 20:
            ripieno.log_text("x" * 3_000_000, "large.txt")
            os.write(1, b"last words on " + os.environ["TESTBED_ADDRESS"].encode())
            ctypes.string_at(0)
        return super().loss(model, batch)
"""


def test_a_crashed_remote_workers_output_and_artifacts_arrive(tmp_path):
    spec = {"task": "task:T", "train": {"workers": 1, "epochs": 2}, "tracking": {"enabled": False}}
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "spec.json").write_text(json.dumps(spec))
    with Hosts(2) as hosts:
        RayCluster(hosts, [0, 3])
        run = hosts[0].start(["ripieno", "run", "spec.json", "--name", "a"], log=tmp_path / "said", cwd=tmp_path)
        assert run.wait(400) == 1, (tmp_path / "said").read_text()
        expected = f"(worker-0) last words on {hosts[1].address}"
    for file in ("said", "runs/a/output.log"):
        text = (tmp_path / file).read_text()
        assert expected in text
        assert "in loss" in text
    assert (tmp_path / "runs/a/artifacts/large.txt").stat().st_size == 3_000_000
