"""One worker with a large model updates it in place, and no other process holds a copy."""

import os
import signal
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from ripieno.orchestrator.engine.core.messages import Result
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path
from ripieno.orchestrator.engine.tensor_store import garbage_collection_roots
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import run_now
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.trainers.models.flat_parameters import FlatModel
from tests.support.digits_runs import digits_spec
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


LARGE = {"width": 54_016}  # 4.05 million parameters


class Watcher:
    """Kills the worker after a snapshot, and records who worked and which snapshots were in shared memory."""

    def __init__(self, launcher, state):
        self.launcher, self.state = launcher, state
        self.workers, self.loads, self.shards_in_memory, self.killed = set(), [], [], False
        self.exports, self.computed_during_export = set(), False

    def observe(self, batch, actions):
        self.workers |= {event.worker for event in batch.events if isinstance(event, Result)}
        self.loads += [sorted(item.work.inputs) for item in actions.submit if item.work.kind == "load"]
        if not self.killed:
            self.exports -= {event.work_id for event in batch.events if isinstance(event, Result)}
            self.exports |= {item.work.id for item in actions.submit if "shard" in item.work.params}
            computes = any(item.work.kind in ("gradient", "lease") for item in actions.submit)
            self.computed_during_export |= computes and bool(self.exports)
            (folder,) = self.state.glob("r-*")
            done = {ref for event in batch.events if isinstance(event, Result) for ref in event.outputs.values()}
            shards = [get_shared_memory_path(folder) / ref for ref in done if ref.endswith(".shard")]
            self.shards_in_memory += [shard.exists() for shard in shards]
            if self.shards_in_memory and any(row.step >= 4 for row in actions.rows):
                os.kill(self.launcher.pids()["worker-0"], signal.SIGKILL)
                self.killed = True


def test_a_large_model_is_stepped_in_place_with_the_bits_of_the_central_exchange(tmp_path):
    options = {"workers": 1, "model": LARGE, "epochs": 0.1, "batch_size": 15, "evaluate_every": {"rounds": 3}}
    options |= {"optimizer": {"name": "adamw", "lr": 1e-4}, "quorum": "dynamic"}
    spec, launcher = digits_spec(tmp_path / "auto", **options), LocalProcesses(get_fork_server())
    spec = spec.model_copy(update={"times": spec.times.model_copy(update={"snapshot_s": 0.01})})
    watcher = Watcher(launcher, tmp_path / "auto")
    outcome = start(spec, open_pool=partial(open_remote_pool, launcher=launcher), observers=[watcher])
    assert outcome.outcome == "done", outcome.reason
    assert watcher.workers == {"worker-0"}
    assert watcher.loads == [["optimizer", "weights"], ["shard.0"]]
    assert set(watcher.shards_in_memory) == {False}
    assert not watcher.computed_during_export
    central = digits_spec(tmp_path / "central", **options, exchange="central")
    expected = start(central, open_pool=partial(open_remote_pool, launcher=LocalProcesses(get_fork_server())))
    assert outcome.weights_sha256 == expected.weights_sha256 == replay(outcome.folder).weights_sha256


class FirstWeights:
    """Stops the run once the weights that the worker loaded have left shared memory."""

    def __init__(self, state):
        self.state, self.file, self.evicted = state, None, False

    def observe(self, batch, actions):
        for work in (item.work for item in actions.submit if item.work.kind == "load"):
            (folder,) = self.state.glob("r-*")
            self.file = get_shared_memory_path(folder) / work.inputs["weights"]
        self.evicted |= self.file is not None and not self.file.exists()

    def __call__(self):
        return self.evicted

    def notify(self, batch):
        pass


def test_initial_weights_are_evicted_and_reloaded_from_storage_on_resume(tmp_path, monkeypatch):
    monkeypatch.setattr(garbage_collection_roots, "LARGE_REPLICA_BYTES", 0)
    spec, watcher = digits_spec(tmp_path, workers=1, model=LARGE, epochs=0.05, batch_size=15), FirstWeights(tmp_path)
    monkeypatch.setattr(
        run_lifecycle, "ThreadPoolExecutor", lambda *_, **__: nullcontext(SimpleNamespace(submit=run_now))
    )
    stopped = start(
        spec,
        open_pool=partial(open_remote_pool, launcher=LocalProcesses(get_fork_server())),
        observers=[watcher],
        stop=watcher,
    )
    assert stopped.outcome == "interrupted"
    resumed = run_lifecycle.resume(
        stopped.folder, open_pool=partial(open_remote_pool, launcher=LocalProcesses(get_fork_server()))
    )
    assert resumed.outcome == "done", resumed.reason
    assert resumed.weights_sha256 == replay(resumed.folder).weights_sha256


def test_parameters_that_map_a_checkpoint_share_the_weights_and_keep_their_alignment():
    module = nn.ParameterList(nn.Parameter(torch.zeros(6 + size)[6:].detach()) for size in (16, 32))
    model = FlatModel(module, torch.device("cpu"))
    weights = model.align({"parameters": torch.arange(48.0)})
    model.load(weights, share=True)
    assert module[1].data_ptr() == weights["parameters"][16:].data_ptr()
    assert [one.data_ptr() % 64 for one in module] == [24, 24]
    model.unshare()
    assert [one.data_ptr() % 64 for one in module] == [24, 24]
    assert torch.cat(list(module)).tolist() == list(range(48))


class Viewing(nn.Module):
    """`first` has a view that would go stale if it moved, and `last` is not aligned in the flat tensor."""

    def __init__(self):
        super().__init__()
        self.first, self.plain, self.odd, self.last = (nn.Parameter(torch.zeros(size)) for size in (16, 16, 3, 16))
        self.view = self.first.detach()[:4]


def test_parameters_become_views_of_the_weights_only_where_that_is_safe():
    model, flat = FlatModel(Viewing(), torch.device("cpu")), torch.arange(51.0)
    model.load({"parameters": flat}, share=True)
    memory = flat.untyped_storage().data_ptr()
    assert [one.untyped_storage().data_ptr() == memory for one in model.trained.values()] == [False, True, True, False]
    assert model.module.view.tolist() == [0, 1, 2, 3]
    assert torch.equal(model.weights()["parameters"], flat)
    model.load({"parameters": torch.zeros(51)})
    assert torch.equal(flat, torch.arange(51.0))
