"""The GPU probe, on stand-ins for the GPU and for NVML."""

import os
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ripieno.cluster import gpu_probe, host_usage
from ripieno.cluster.gpu_probe import ProbeResult, find_occupied_gpus, probe_gpus
from ripieno.orchestrator.cli.doctor_command import check_driver
from tests.support import breakable_gpus
from tests.support.nvml_stand_in import NVML, fill_memory

BUSY = "CUDA-capable device(s) is/are busy or unavailable"


@pytest.fixture(autouse=True)
def _have_two_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv("BREAKABLE_GPUS", str(tmp_path))
    monkeypatch.setattr(gpu_probe, "load_nvml", lambda: NVML)
    monkeypatch.setattr(gpu_probe, "count_installed_gpus", lambda: 2)
    monkeypatch.setattr(gpu_probe, "RELEASE_S", 0.0)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("gpus", "error", "fails"),
    [
        (["1"], "unknown error", True),
        (["0"], "unknown error", False),
        ([], "unknown error", False),
        (["1"], BUSY, False),
        (["1"], "CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`", False),
    ],
)
def test_the_probe_computes_only_on_its_own_gpus_and_accepts_exclusive_mode(tmp_path, gpus, error, fails):
    breakable_gpus.break_gpu(tmp_path, 1, error)
    environment = {**os.environ, **breakable_gpus.make_environment(tmp_path), "CUDA_VISIBLE_DEVICES": "0,1"}
    failure = probe_gpus(gpus, environment).check.failure
    assert error in failure if fails else not failure


def test_declared_gpus_start_no_process(monkeypatch):
    monkeypatch.setattr(gpu_probe, "count_installed_gpus", lambda: 0)
    monkeypatch.setattr(gpu_probe, "PROGRAM", "no_such_module")
    assert probe_gpus(["0"], os.environ) == ProbeResult(occupied=[])


def test_a_probe_that_hangs_finds_no_fault(tmp_path, monkeypatch):
    (tmp_path / "hanging.py").write_text("import time; time.sleep(900)")
    monkeypatch.setattr(gpu_probe, "PROGRAM", "hanging")
    monkeypatch.setattr(gpu_probe, "PROBE_S", 0.1)
    check = probe_gpus(["0"], {**os.environ, "PYTHONPATH": str(tmp_path)}).check
    assert check.problem
    assert not check.failure


@pytest.mark.parametrize(
    ("foreign", "own", "is_in_container", "is_occupied"),
    [
        (90, None, True, True),
        (30, None, True, False),
        (80, 15, False, True),
        (10, 89, False, False),
        (0, 99, True, False),
    ],
)
def test_only_foreign_processes_occupy_a_gpu(tmp_path, monkeypatch, foreign, own, is_in_container, is_occupied):
    monkeypatch.setattr(gpu_probe, "_has_opened_gpu", lambda pid: own is not None)
    monkeypatch.setattr(gpu_probe, "_sees_host_pids", lambda: not is_in_container)
    fill_memory(tmp_path, 1, {1: foreign, 2 if is_in_container else 7: own or 0})
    assert find_occupied_gpus(["0", "1"], lambda: [7]) == ["1"] * is_occupied


def test_a_gpu_whose_memory_holds_the_page_cache_is_not_occupied(monkeypatch):
    monkeypatch.setattr(gpu_probe, "_sees_host_pids", lambda: True)
    monkeypatch.setattr(NVML, "nvmlDeviceGetMemoryInfo", lambda gpu: SimpleNamespace(used=95, total=100))
    assert not find_occupied_gpus(["0"])


def test_a_gpu_without_memory_of_its_own_reports_its_use_and_the_hosts_memory(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setattr(host_usage, "load_nvml", lambda: NVML)
    monkeypatch.setattr(NVML, "nvmlDeviceGetMemoryInfo", Mock(side_effect=NVML.NVMLError))
    monkeypatch.setattr(NVML, "nvmlDeviceGetUtilizationRates", lambda gpu: SimpleNamespace(gpu=80))
    host = host_usage.HostSampler().sample(1)
    assert [(gpu.busy_percent, gpu.memory_percent) for gpu in host.gpus] == [
        (80, pytest.approx(host.memory_percent, abs=10))
    ]


@pytest.mark.parametrize(("driver_cuda", "is_too_old"), [(12080, True), (13000, False)])
def test_the_doctor_names_a_driver_that_is_too_old(monkeypatch, driver_cuda, is_too_old):
    nvml = SimpleNamespace(
        NVMLError=OSError,
        nvmlSystemGetCudaDriverVersion=lambda: driver_cuda,
        nvmlSystemGetDriverVersion=lambda: "570.86",
    )
    monkeypatch.setattr(host_usage, "load_nvml", lambda: nvml)
    finding = check_driver("13.0")
    assert (finding is not None) == is_too_old
    assert finding is None or all(part in f"{finding.found} {finding.advice}" for part in ("570.86", "580", "CUDA 12"))


def test_mixed_models_whose_indexes_may_differ_are_not_judged(tmp_path, monkeypatch):
    fill_memory(tmp_path, 1, {1: 99})
    monkeypatch.setattr(NVML, "nvmlDeviceGetName", str)
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    assert not find_occupied_gpus(["1"])
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert find_occupied_gpus(["1"]) == ["1"]


def test_a_driver_that_does_not_answer_occupies_nothing(monkeypatch):
    answered = Event()
    monkeypatch.setattr(gpu_probe, "load_nvml", lambda: answered.wait() and None)
    monkeypatch.setattr(gpu_probe, "NVML_S", 0.05)
    assert not find_occupied_gpus(["0"])
    answered.set()
