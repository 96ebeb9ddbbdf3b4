"""A submitted run's data are loaded on workers only. The oracle is their description in this process."""

import os
from functools import partial
from pathlib import Path

import pytest

from ripieno._shared.run_logging.data_files import WatchedFiles
from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.orchestrator.errors import DataChanged
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runtime.result_files.final_results_payload import FinalRecord
from ripieno.orchestrator.runtime.workers import ray_prestart, temporary_worker
from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.tracking.dataset_description import describe_datasets
from ripieno.orchestrator.tracking.mlflow_destination import EXPORT_CLUSTER_VARIABLE
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.edited_project import project  # noqa: F401
from tests.support.fork_server import get_fork_server
from tests.support.user_projects import write_files

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("project"), pytest.mark.filterwarnings("ignore")]

TASK = """
import os
import torch
from ripieno import Task

class Rows(Task):
    def model(self):
        return torch.nn.Linear(1, 2)

    def data(self, split):
        os.makedirs(f"loaded-by/{os.getpid()}", exist_ok=True)
        rows = [float(row) for file in ("rows.csv", OUTSIDE) for row in open(file)]
        return torch.utils.data.TensorDataset(torch.tensor(rows)[:, None], torch.arange(len(rows)) % 2)
"""


@pytest.fixture
def spec(tmp_path):
    write_files(tmp_path, {"outside.csv": "3\n4\n"})
    task = f"OUTSIDE = {str(tmp_path / 'outside.csv')!r}\n{TASK}"
    write_files(Path.cwd(), {"kept_rows.py": task, "rows.csv": "1\n2\n"})
    train = {"workers": 1, "epochs": 30, "batch_size": 2}
    return check({"task": "kept_rows:Rows", "train": train, "tracking": {"enabled": False}})


def forget_own_loads():
    (own := Path("loaded-by", str(os.getpid()))).rmdir()
    return own


def test_a_worker_computes_the_same_digests(spec, ray_cluster, monkeypatch):
    folder = start(spec, open_pool=open_inline_pool).folder

    def describe(ended_ms):
        final = FinalRecord("done", splits=("train", "test"), ended_ms=ended_ms)
        return [record.profile for record in describe_datasets(read_run(folder).started, folder, final, WatchedFiles())]

    expected = describe(1)
    assert [(bool(profile.sha256), profile.num_files) for profile in expected] == [(True, 2)] * 2
    own = forget_own_loads()
    for name, value in {ENGINE_VARIABLE: "access", NODES_VARIABLE: "{}", EXPORT_CLUSTER_VARIABLE: ray_cluster}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(temporary_worker, "has_other_hosts", lambda address: True)
    monkeypatch.setattr(ray_prestart.ForkServer, "get_inherited", get_fork_server)
    assert describe(2) == expected
    assert not own.exists()


@pytest.mark.parametrize(("rows", "splits"), [("1\n2\n", set()), ("5\n6\n", {"train", "validation"})])
def test_a_resume_learns_of_changed_data_from_its_workers(spec, rows, splits):
    stop = StopAfter(20)
    cut = start(spec, open_pool=open_inline_pool, observers=[stop], stop=stop)
    own = forget_own_loads()
    Path("rows.csv").write_text(rows)
    resume_remotely = partial(resume, cut.folder, open_pool=lambda *run: open_remote_pool(*run, LocalProcesses()))
    if splits:
        with pytest.raises(DataChanged) as refused:
            resume_remotely()
        assert {subject.split()[1] for subject in refused.value.changed} == splits
    assert resume_remotely(allow_changed_data=bool(splits)).outcome == "done"
    assert not own.exists()
