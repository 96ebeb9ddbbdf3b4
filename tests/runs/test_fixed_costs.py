"""What the processes of a default `ripieno run` import and load, counted by the task itself."""

import json
import os
import subprocess
from collections import Counter

import pytest

from ripieno.cluster.child_process_entry_points import make_python_command
from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.orchestrator.runs.lifecycle.garbage_collection import GC_THRESHOLD

pytestmark = pytest.mark.e2e

TASK = """
import gc, json, os, sys
FOUND = [name for name in ("torch._dynamo", "numpy.ma", "transformers", "mlflow") if name in sys.modules]
{}
import ripieno, torch
from ripieno.data import digits

def record(**fields):
    with open("calls.jsonl", "a") as file:
        print(json.dumps(dict(fields, pid=os.getpid())), file=file)

class Digits(ripieno.Task):
    def model(self):
        return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))

    def data(self, split):
        record(split=split, found=FOUND, collects=gc.isenabled(), threshold=gc.get_threshold()[0], home=get_home())
        return digits(split)
"""
SECTIONS = {
    "search": {"workers": 2, "trials": 3, "epochs": 3, "keep": 1, "space": {"optimizer.lr": {"log": [0.01, 1.0]}}},
    "federate": {"workers": 2, "clients": 4, "rounds": 1},
}
HOME = "from huggingface_hub import constants\nimport transformers\nget_home = lambda: constants.HF_HOME"


def run(folder, verb, header):
    (folder / "task.py").write_text(TASK.format(header))
    (folder / "spec.json").write_text(json.dumps({"task": "task:Digits", verb: SECTIONS[verb]}))
    unset = (FORK_SERVER_ENV, "RAY_ADDRESS", "MLFLOW_TRACKING_URI", "PYTHONPATH")
    environment = {name: value for name, value in os.environ.items() if name not in unset}
    command = make_python_command("ripieno", "run", "spec.json", "--json")
    ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return [*map(json.loads, (folder / "calls.jsonl").read_text().splitlines())]


def test_the_processes_of_a_search_share_their_imports_and_load_each_split_once(tmp_path):
    pytest.importorskip("transformers")
    calls = run(tmp_path, "search", HOME)
    assert all({"torch._dynamo", "numpy.ma", "transformers"} <= {*call["found"]} for call in calls)
    assert len({call["pid"] for call in calls if "mlflow" in call["found"]}) == 1
    assert max(Counter((call["pid"], call["split"]) for call in calls).values()) == 1
    assert len({call["pid"] for call in calls}) <= 5  # the dry run, two workers, the aggregator and the MLflow writer
    assert all(call["collects"] and call["threshold"] < GC_THRESHOLD for call in calls)


def test_a_task_that_configures_a_library_imports_it_itself(tmp_path):
    pytest.importorskip("transformers")
    calls = run(tmp_path, "federate", f"os.environ['HF_HOME'] = {str(tmp_path)!r}\n{HOME}")
    assert {call["home"] for call in calls} == {str(tmp_path)}
    assert max(Counter((call["pid"], call["split"]) for call in calls).values()) == 1
