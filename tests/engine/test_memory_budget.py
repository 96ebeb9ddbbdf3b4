"""The engine moves the values that nobody uses to its disk. The oracle is the same run without a budget."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from secrets import token_hex
from types import SimpleNamespace

import pytest
import torch
from structlog.testing import capture_logs

import ripieno
from ripieno.cluster import shared_memory
from ripieno.cluster.shared_memory import SharedFolder, ValueConflict
from ripieno.cluster.worker_connections.grpc_settings import TOKEN_FILE, make_host_token, read_host_token
from ripieno.orchestrator.engine.storage.run_folder import SHM_ROOT, get_shared_memory_path
from ripieno.orchestrator.engine.tensor_store import memory_budget
from ripieno.orchestrator.runs.lifecycle import run_storage_handles
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.digits_runs import open_inline_pool
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration

MODEL_BYTES = 4 * 200 * 200
SPACE = {"optimizer.lr": {"log": [1e-4, 1e-1]}}
VERBS = {
    "search": lambda count: {"trials": count, "space": SPACE, "optimizer": {"name": "adamw"}},
    "federate": lambda count: {"clients": count, "rounds": 2, "aggregation": "fedavg"},
    "merge": lambda count: {"parents": {"count": count}, "method": "greedy_soup"},
}


class Wide(ripieno.Task):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(200, 200), torch.nn.ReLU(), torch.nn.Linear(200, 2))

    def data(self, split):
        inputs = torch.randn(160, 200, generator=torch.Generator().manual_seed(len(split)))
        return torch.utils.data.TensorDataset(inputs, (inputs[:, :20].sum(1) > 0).long())


class Crash(BaseException):
    """Ends the engine without a snapshot."""


class Peak:
    """The most copies of the model that were in shared memory after an event batch."""

    def __init__(self, name):
        self.copies, self._folder = 0.0, get_shared_memory_path(Path("runs", name))

    def observe(self, batch, actions):
        files = (Path(parent, name) for parent, _, names in os.walk(self._folder) for name in names)
        self.copies = max(self.copies, sum(file.lstat().st_size for file in files) / MODEL_BYTES)


@pytest.fixture(autouse=True)
def _small_budget(tmp_path, monkeypatch):
    if not SHM_ROOT.is_dir() or SHM_ROOT.stat().st_dev == tmp_path.stat().st_dev:
        pytest.skip("the temporary folder is in shared memory")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(memory_budget, "MIN_BYTES", 0)
    monkeypatch.setattr(memory_budget, "MAX_BYTES", 4 * MODEL_BYTES)


def run(name, verb, count):
    spec = {"task": f"{__name__}:Wide", verb: {"workers": 2, **VERBS[verb](count)}, "tracking": {"enabled": False}}
    outcome = start(check(spec), open_pool=open_inline_pool, name=name, observers=[peak := Peak(name)])
    assert outcome.outcome == "done", outcome.reason
    assert not (outcome.folder / ".spilled").exists()
    return outcome.weights_sha256, peak.copies


def run_without_budget(verb, count):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run_storage_handles, "_make_budget", lambda *_: None)
        return run("unbounded", verb, count)


@pytest.mark.parametrize("verb", VERBS)
def test_memory_does_not_follow_the_number_of_trials_clients_or_sources(verb):
    expected, unbounded = run_without_budget(verb, 40)
    weights, copies = run("bounded", verb, 40)
    assert weights == expected
    assert copies < 24 < unbounded


class Vandal:
    """Deletes or cuts short the spilled files, whenever there are some, up to three times."""

    def __init__(self, damage):
        self.rounds, self._damage = 0, damage

    def observe(self, batch, actions):
        if self.rounds < 3 and len(files := [*Path("runs/damaged/.spilled").glob("[!.]*")]) > 4:
            self.rounds += 1
            for file in files:
                self._damage(file)


def cut_short(file):
    content = file.read_bytes()[:100]
    file.unlink()  # a process may have mapped it
    file.write_bytes(content)


def open_processes(*run):
    return open_remote_pool(*run, LocalProcesses(get_fork_server()))


@pytest.mark.parametrize(
    ("verb", "damage", "open_pool"),
    [
        ("search", Path.unlink, open_inline_pool),
        ("federate", cut_short, open_inline_pool),
        pytest.param("merge", Path.unlink, open_inline_pool, marks=pytest.mark.soak),
        pytest.param("search", cut_short, open_processes, marks=pytest.mark.soak),
    ],
)
def test_lost_spilled_values_are_computed_again(verb, damage, open_pool):
    spec = {"task": f"{__name__}:Wide", verb: {"workers": 1, **VERBS[verb](20)}, "tracking": {"enabled": False}}
    expected = start(check(spec), open_pool=open_pool).weights_sha256
    outcome = start(check(spec), open_pool=open_pool, name="damaged", observers=[vandal := Vandal(damage)])
    assert vandal.rounds
    assert (outcome.outcome, outcome.weights_sha256) == ("done", expected), outcome.reason
    assert not outcome.metrics.get("failed")


def test_a_search_goes_on_while_the_disk_is_full(monkeypatch):
    expected, _ = run_without_budget("search", 12)
    write = shared_memory._write_all

    def fill_disk(descriptor, views):
        if os.fstat(descriptor).st_dev == SHM_ROOT.stat().st_dev:
            return write(descriptor, views)
        write(descriptor, [views[0][:100]])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(shared_memory, "_write_all", fill_disk)
    with capture_logs() as logs:
        assert run("full", "search", 12)[0] == expected
    assert [log["event"] for log in logs].count("values_not_moved") == 1


def test_a_federation_that_dies_while_it_moves_a_value_resumes(monkeypatch):
    expected, _ = run_without_budget("federate", 12)
    moves, spill = iter(range(15)), SharedFolder.spill

    def die(folder, name):
        if next(moves, None) is None:
            raise Crash
        spill(folder, name)

    with monkeypatch.context() as patch:
        patch.setattr(SharedFolder, "spill", die)
        with pytest.raises(Crash):
            run("cut", "federate", 12)
    assert resume(Path("runs/cut"), open_pool=open_inline_pool).weights_sha256 == expected


def test_a_moved_value_is_as_any_other_and_one_of_a_dead_owner_is_dropped(tmp_path):
    (disk := tmp_path / "disk").mkdir()
    (disk / "earlier").write_bytes(b"perhaps damaged")
    with closing(SharedFolder(SHM_ROOT / f"ripieno-test-{token_hex(4)}", create=True)) as folder:
        folder.use_disk(disk)
        folder.write("moved", [content := b"x" * MODEL_BYTES])
        folder.spill("moved")
        other = SharedFolder(folder.path, create=False)
        other.write("moved", [content])
        with pytest.raises(ValueConflict):
            other.write("moved", [b"y" * MODEL_BYTES])
        assert (other.names(), other.size_bytes("moved"), other.read("moved")) == (["moved"], MODEL_BYTES, content)
        other.remove(["moved"])
        assert ("moved" in folder, [*disk.iterdir()]) == (False, [])


def test_a_value_can_be_read_while_it_moves(tmp_path):
    with closing(SharedFolder(SHM_ROOT / f"ripieno-test-{token_hex(4)}", create=True)) as folder:
        folder.use_disk(tmp_path / "disk")
        reader = SharedFolder(folder.path, create=False)

        def read_until_moved(name, content):
            views = [reader.read(name)]
            while not reader.is_spilled(name):
                views[1:] = [reader.read(name)]
            return all(view == content for view in (*views, reader.read(name)))

        with ThreadPoolExecutor(1) as thread:
            for number in range(200):
                folder.write(name := str(number), [content := bytes([number]) * (1 << 16)])
                reading = thread.submit(read_until_moved, name, content)
                folder.spill(name)
                assert reading.result()


def test_a_worker_that_cannot_see_the_moved_values_does_not_share_the_memory(tmp_path):
    endpoint = SimpleNamespace(folder=str(tmp_path / "shared"), secret=b"secret")
    (run := tmp_path / "run").mkdir()
    with closing(SharedFolder(tmp_path / "shared", create=True)) as folder:
        (folder.path / TOKEN_FILE).write_bytes(make_host_token(endpoint.secret))
        folder.use_disk(run / ".spilled")
        assert read_host_token(endpoint)
        run.rmdir()  # as in a container without the state folder
        assert not read_host_token(endpoint)
