"""A run stays on the data that it has begun with. The oracle is the same run without a stop or an edit."""

import os
import shutil
import sys
import time
from pathlib import Path

import pyarrow as pa
import pytest

from ripieno.errors import DataChanged
from ripieno.orchestrator.engine.core.messages import Result
from ripieno.orchestrator.engine.storage.data_record import DATA_RECORD, FileVersion, read_entries
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.resume_overrides import override_resources
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runtime.workers import data_versions
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from tests.search.test_objective_processes import open_pool as open_objective_pool
from tests.support.digits_runs import StopAfter
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration

TASK = """
import os, pathlib, torch
from ripieno import Task

SCALE = float(pathlib.Path("at_import.txt").read_text())

class Samples(torch.utils.data.Dataset):
    def __init__(self, labels):
        self.labels = labels
    def __len__(self):
        return len(self.labels)
    def __getitem__(self, index):
        shift = float(pathlib.Path("sample.txt").read_text()) if index == 7 else 0.0
        return torch.tensor([index / 40 + shift + 0 * SCALE]), self.labels[index]

class Rows(Task):
    def model(self):
        return torch.nn.Linear(1, 2)
    def data(self, split):
        with open(os.open("cache.pt", os.O_RDWR | os.O_CREAT), "r+b") as cache:  # as native code writes it
            cache.write(os.urandom(8))
        return Samples([int(row) for row in open("rows.csv")])
"""
FILES = {"rows.csv": "0\n" * 20 + "1\n" * 20, "at_import.txt": "1", "sample.txt": "0"}
EDITS = {"rows.csv": "0\n" * 19 + "1\n" * 21, "at_import.txt": "2", "sample.txt": "1"}  # the fingerprint misses them
VERBS = {
    "train": {"epochs": 30, "batch_size": 8},
    "search": {"trials": 12, "method": "random", "space": {"optimizer.lr": {"log": [0.01, 0.1]}}, "confirm": None},
    "federate": {"clients": 2, "rounds": 12, "aggregation": "fedavg"},
    "merge": {"parents": {"count": 12}, "method": "greedy_soup"},
}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name, content in {**FILES, "edited_rows.py": TASK}.items():
        Path(name).write_text(content)
    yield
    sys.modules.pop("edited_rows", None)


def open_pool(*run):
    return open_remote_pool(*run, LocalProcesses(get_fork_server()))


def make_spec(verb="train"):
    data = {"task": "edited_rows:Rows", verb: {"workers": 1, **VERBS[verb]}, "allow_overlap": True}
    return check_statically({**data, "tracking": {"enabled": False}})


def start_and_stop(verb="train"):
    stop = StopAfter(12)
    outcome = start(make_spec(verb), open_pool=open_pool, observers=[stop], stop=stop)
    assert outcome.outcome == "interrupted", outcome.reason
    return outcome.folder


@pytest.mark.parametrize("verb", ["train", *(pytest.param(verb, marks=pytest.mark.soak) for verb in [*VERBS][1:])])
def test_a_resume_is_refused_until_the_files_have_their_content_again(verb):
    expected = start(make_spec(verb), open_pool=open_pool)
    folder = start_and_stop(verb)
    for name, content in EDITS.items():
        before = Path(name).stat()
        Path(name).write_text(content)
        os.utime(name, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(DataChanged) as refused:
        resume(folder, open_pool=open_pool)
    assert (refused.value.exit_code, sorted(refused.value.changed)) == (2, sorted(EDITS))
    for name, content in FILES.items():
        Path("copy").write_text(content)
        shutil.move("copy", name)
    outcome = resume(folder, open_pool=open_pool)
    assert (outcome.outcome, outcome.weights_sha256) == ("done", expected.weights_sha256)


@pytest.mark.parametrize("name", ["rows.libsvm", pytest.param("rows-idx1-ubyte", marks=pytest.mark.soak)])
def test_a_data_file_counts_whatever_its_format_but_a_log_does_not(name):
    Path("rows.csv").rename(name)
    Path("notes.log").write_text("first")
    Path("edited_rows.py").write_text(TASK.replace("rows.csv", name) + "open('notes.log').close()\n")
    folder = start_and_stop()
    Path(name).write_text(EDITS["rows.csv"])
    Path("notes.log").write_text("second")
    with pytest.raises(DataChanged) as refused:
        resume(folder, open_pool=open_pool)
    assert refused.value.changed == (name,)


def test_a_task_may_turn_to_another_file_only_if_that_has_the_same_content():
    Path("edited_rows.py").write_text(TASK.replace('"rows.csv"', 'max(pathlib.Path().glob("rows*.csv"))'))
    expected, folder = start(make_spec(), open_pool=open_pool), start_and_stop()
    Path("rows2.csv").write_text(EDITS["rows.csv"])
    for _ in range(2):  # what a refused resume has read is not the run's data
        with pytest.raises(DataChanged, match=r"rows\.csv"):
            resume(folder, open_pool=open_pool)
    Path("rows2.csv").write_text(FILES["rows.csv"])
    assert resume(folder, open_pool=open_pool).weights_sha256 == expected.weights_sha256


def test_a_search_over_a_function_stays_on_the_data_that_its_module_loads():
    source = "ones = sum(map(int, open('rows.csv')))\ndef f(config):\n    return {'loss': ones + config['x']}\n"
    Path("counted_rows.py").write_text(source)
    search = {"objective": "counted_rows:f", "space": {"x": {"choice": [*range(30)]}}, "method": "grid"}
    spec = Spec.model_validate({"search": {**search, "metric": "loss", "workers": 1}, "tracking": {"enabled": False}})
    assert override_resources(spec, ["allow_changed_data=true"]).allow_changed_data
    stop = StopAfter(4)
    folder = start(spec, open_pool=open_objective_pool, observers=[stop], stop=stop).folder
    Path("rows.csv").write_text(EDITS["rows.csv"])
    with pytest.raises(DataChanged, match=r"rows\.csv"):
        resume(folder, open_pool=open_objective_pool)
    Path("rows.csv").write_text(FILES["rows.csv"])
    assert resume(folder, open_pool=open_objective_pool).outcome == "done"
    values = pa.ipc.open_file(folder / "results/trials.arrow").read_all()["value"].to_pylist()
    assert sorted(values) == [20 + x for x in range(30)]


@pytest.mark.soak
def test_accepted_data_are_those_that_the_next_resume_expects():
    folder, stop = start_and_stop(), StopAfter(12)
    Path("rows.csv").write_text(EDITS["rows.csv"])
    assert override_resources(make_spec(), ["allow_changed_data=true"]).allow_changed_data
    cut = resume(folder, open_pool=open_pool, allow_changed_data=True, observers=[stop], stop=stop)
    assert cut.outcome == "interrupted"
    Path("rows.csv").write_text(FILES["rows.csv"])
    with pytest.raises(DataChanged, match=r"rows\.csv"):
        resume(folder, open_pool=open_pool)
    Path("rows.csv").write_text(EDITS["rows.csv"])
    assert resume(folder, open_pool=open_pool).outcome == "done"


class Editor:
    """Replaces a file after some results."""

    def __init__(self, name):
        self._name, self._results = name, 0

    def observe(self, batch, actions):
        before = self._results
        self._results += sum(isinstance(event, Result) for event in batch.events)
        if before < 24 <= self._results:
            Path("copy").write_text(EDITS[self._name])
            Path("copy").replace(self._name)


@pytest.mark.soak
def test_an_edit_during_a_run_fails_it_only_if_a_worker_reads_the_file_again():
    expected = start(make_spec(), open_pool=open_pool)
    failed = start(make_spec(), open_pool=open_pool, observers=[Editor("sample.txt")])
    assert (failed.outcome, "sample.txt" in failed.reason) == ("failed", True), failed.reason
    Path("sample.txt").write_text(FILES["sample.txt"])
    unaffected = start(make_spec(), open_pool=open_pool, observers=[Editor("rows.csv")])
    assert unaffected.weights_sha256 == expected.weights_sha256


def test_a_large_file_is_sampled_once_the_time_is_spent(monkeypatch):
    with Path("large.bin").open("wb") as file:
        file.truncate(900 << 20)
    monkeypatch.setattr(data_versions, "WHOLE_S", 0.0)
    before = data_versions._read_version("large.bin", 0, 900 << 20, time.monotonic())
    with Path("large.bin").open("r+b") as file:
        file.write(b"other")
    assert not before.sha256
    assert data_versions._read_version("large.bin", 0, 900 << 20, time.monotonic()).differs_from(before)


def test_a_line_that_a_kill_has_cut_hides_no_later_one():
    line = '\n{"type":"file","name":"a","size_bytes":1,"modified_ns":2,"sha256":"b","sampled_sha256":""}'
    Path(DATA_RECORD).write_text(line[:20])
    assert read_entries(Path()) == ([], 0)
    Path(DATA_RECORD).write_text(line[:20] + line)
    assert read_entries(Path())[0] == [FileVersion("a", 1, 2, "b", "")]
