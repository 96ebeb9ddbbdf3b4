"""The workers' system metrics and idle GPU time. tests/controller/test_nodes.py follows them to MLflow."""

import time

import pytest
from msgspec import structs

from ripieno.cluster.host_usage import GpuUsage, HostSampler, HostUsage
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.usage_and_quotas import record_idle_gpus, sum_usage_h
from ripieno.orchestrator.engine.worker_pools.worker_usage import WorkerUsage, summarize_usage
from tests.controller.test_controller import entry


def make_sample(host, busy_percent, share=1.0):
    return HostUsage(host, 50.0, 10**9, 10.0, [GpuUsage("0", busy_percent, 10**9, 5.0)], share)


def test_the_number_of_series_does_not_depend_on_the_workers():
    many = summarize_usage([make_sample(str(number), number % 101) for number in range(1010)])
    assert many.keys() == summarize_usage([make_sample("a", 0)]).keys()
    assert [many[f"workers/gpu_utilization_percentage_{end}"] for end in ("min", "mean", "max")] == [0, 50, 100]


def test_a_shared_gpu_is_averaged_once_and_idle_only_for_its_reserved_part():
    usage = WorkerUsage()
    usage.log_metrics = (metrics := {}).update
    usage.record([make_sample("a", 0, 0.25), make_sample("a", 0, 0.25), make_sample("b", 80)], 30.0)
    assert (usage.idle_gpu_s, metrics["workers/gpu_utilization_percentage_mean"]) == (15.0, 40.0)


def test_a_gpu_that_nvml_cannot_read_has_no_metrics_and_is_not_idle(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "999")
    usage = WorkerUsage()
    usage.log_metrics = (metrics := {}).update
    usage.record([HostSampler().sample(1.0)], 30.0)
    assert metrics["workers/memory_usage_megabytes_max"] > 0
    assert (usage.idle_gpu_s, [name for name in metrics if "gpu" in name]) == (0, [])


def test_idle_time_takes_one_record_per_hour(tmp_path):
    queue = Queue(tmp_path)
    run = structs.replace(entry("run", 2, "GPU"), workers=1)
    for minute in range(0, 120, 10):
        record_idle_gpus(queue, run, 1200.0, 60.0 * minute)
    assert [*sum_usage_h(queue, (), 0.0, time.time()).values()] == [pytest.approx(4)]
    with queue.transaction() as connection:
        assert connection.exec_driver_sql("select count(*) from usage").scalar_one() == 2
