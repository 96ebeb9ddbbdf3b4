"""Whole runs on stand-in GPUs that fail, corrupt results or are shared."""

import json
import re
from collections import Counter
from dataclasses import asdict

import pytest
from structlog.testing import capture_logs

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec
from tests.runtime.test_gangs import forked
from tests.support import standin
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


TASKS = "tests.support.faulty_device_tasks"
soak = pytest.mark.soak


def run_on_gpus(folder, task, gpu=1, gpus=2, env=None, **section):
    spec = {"task": f"{TASKS}:{task}", "resources": {"per_worker": {"gpu": gpu}}, "tracking": {"enabled": False}}
    (folder / "spec.json").write_text(json.dumps({**spec, **section}))
    status, output = standin.run_ripieno("run", "spec.json", folder=folder, gpus=gpus, env=env or {})
    print(output)
    return status, output


def read_processes(folder):
    return [json.loads(file.read_text()) for file in folder.glob("process-*")]


def test_a_device_side_assert_fails_only_its_trial(tmp_path):
    space = {"model.width": {"int": [8, 11]}}
    search = {"workers": 1, "space": space, "method": "grid", "epochs": 1, "confirm": None}
    status, output = run_on_gpus(tmp_path, "Words", search=search)
    assert status == 0
    assert "2 done, 1 failed" in output
    assert "device-side assert" in output.partition("failed trials")[2]
    assert "device_retired" not in output


@soak
@pytest.mark.parametrize(("error", "attempts"), [("unspecified launch failure", 3), ("uncorrectable ECC error", 1)])
def test_a_gpu_that_keeps_failing_is_retired_and_its_worker_gets_a_free_one(tmp_path, error, attempts):
    train = {"workers": 2, "epochs": 2, "quorum": "full"}
    status, output = run_on_gpus(
        tmp_path, "BrokenGpu", gpus=3, env={"BROKEN_GPUS": "1", "GPU_ERROR": error}, train=train
    )
    assert status == 0
    assert re.search("device_retired.*GPU 1 ", output)
    assert Counter(process["gpu"] for process in read_processes(tmp_path)) == {"0": 1, "1": attempts, "2": 1}


@soak
def test_a_single_worker_and_its_dry_run_survive_a_faulty_gpu(tmp_path):
    status, output = run_on_gpus(tmp_path, "BrokenFirstGpu", train={"workers": 1, "epochs": 1})
    assert status == 0
    assert re.search("device_retired.*GPU 0 ", output)


@soak
def test_a_search_ends_with_the_error_when_every_gpu_fails(tmp_path):
    search = {"workers": 2, "space": {"optimizer.lr": {"log": [0.01, 0.1]}}, "trials": 4, "epochs": 1}
    status, output = run_on_gpus(tmp_path, "BrokenGpu", env={"BROKEN_GPUS": "0,1"}, search=search)
    assert status == 1
    assert "ECC" in output.rpartition("device_retired")[2]


def test_workers_share_the_visible_gpu_and_its_memory(tmp_path):
    train, env = {"workers": 2, "epochs": 1, "quorum": "full"}, {"CUDA_VISIBLE_DEVICES": "1,0"}
    assert run_on_gpus(tmp_path, "BrokenGpu", gpu=0.4, env=env, train=train)[0] == 0
    assert read_processes(tmp_path) == [{"gpu": "1", "nccl": "=lo", "memory": 0.4}] * 2


def test_fractions_that_fit_on_no_gpu_are_refused_before_a_run_exists(tmp_path):
    status, output = run_on_gpus(tmp_path, "Words", gpu=0.6, train={"workers": 3})
    assert status == 2
    assert "0.6" in output
    assert not list(tmp_path.glob("runs/r-*"))


def train_audited(folder, monkeypatch, task, cpu=1, **train):
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {"workers": 3, "batch_size": 4, "epochs": 2, "quorum": "full", "audit_every": 2, **train}
    spec = {"task": f"{TASKS}:{task}", "train": train, "resources": {"per_worker": {"cpu": cpu}}, "state": str(folder)}
    with capture_logs() as logs:
        outcome = start(Spec.model_validate({**spec, "tracking": {"enabled": False}}), open_pool=forked)
    assert outcome.outcome == "done", outcome.reason
    return outcome, [entry for entry in logs if entry["event"].startswith("audit")]


@pytest.mark.parametrize(
    "train",
    [
        {"exchange": "collective"},
        pytest.param({"exchange": "central", "compression": "int8"}, marks=soak),
        pytest.param({"exchange": "collective", "local_steps": 2}, marks=soak),
        pytest.param({"exchange": "central", "local_steps": 2, "overlap": True}, marks=soak),
        pytest.param({"exchange": "collective", "trainer": "fsdp", "cpu": 2}, marks=soak),
        pytest.param({"exchange": "collective", "trainer": "ddp", "cpu": 2}, marks=soak),
    ],
    ids=str,
)
def test_an_audit_names_the_worker_with_a_flipped_bit_and_the_others_continue(tmp_path, monkeypatch, train):
    _, (first, *later) = train_audited(tmp_path, monkeypatch, "FlippedBit", **train)
    assert (first["event"], first["step"], first["worker"]) == ("audit_failed", 1, "worker-1")
    assert {(entry["event"], *entry["workers"]) for entry in later} == {("audit_passed", "worker-0", "worker-2")}


@pytest.mark.parametrize("exchange", ["collective", pytest.param("central", marks=soak)])
def test_audits_of_healthy_workers_pass_and_change_nothing(tmp_path, monkeypatch, exchange):
    outcome, audits = train_audited(tmp_path, monkeypatch, "Words", exchange=exchange)
    assert [(entry["event"], entry["step"]) for entry in audits] == [("audit_passed", step) for step in range(1, 12, 2)]
    assert replay(outcome.folder).weights_sha256 == outcome.weights_sha256 != ""


@soak
def test_two_workers_that_differ_are_both_named(tmp_path, monkeypatch):
    _, audits = train_audited(tmp_path, monkeypatch, "FlippedBit", workers=2)
    assert {(entry["event"], *entry["workers"]) for entry in audits} == {("audit_failed", "worker-0", "worker-1")}
