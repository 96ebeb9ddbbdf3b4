"""Attribution of device errors to the GPU."""

import pytest
import torch

from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.engine.worker_pools.worker_health_checks import (
    CHECK_INTERVAL_S,
    MIN_RESULTS,
    FaultyGpuDetector,
    StragglerDetector,
)
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error

pytestmark = pytest.mark.integration


def test_a_gpu_is_faulty_after_three_work_items_that_fail_nowhere_else():
    detector = FaultyGpuDetector()
    assert not any(detector.record(gpu, work_id) for work_id in range(9) for gpu in "aba")
    assert [detector.record("a", work_id) for work_id in (10, 10, 11, 12)] == [False, False, False, True]


@pytest.mark.parametrize(("nodes", "speeds"), [("aab", {"a": 1.0, "b": 0.25}), ("aaa", {})])
def test_speeds_are_known_once_several_nodes_were_compared(nodes, speeds):
    detector = StragglerDetector(lambda worker: nodes[int(worker)])
    for worker, duration_s in enumerate([1.0, 1.0, 4.0]):
        detector.record(str(worker), "gradient", duration_s, MIN_RESULTS)
    detector.find_stragglers(CHECK_INTERVAL_S)
    assert detector.node_speeds == speeds


def wrap(cause):
    error = ValueError("in the user's handler")
    error.__context__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (torch.AcceleratorError("CUDA error: an illegal memory access was encountered\nAdvice"), Cause.DEVICE_ERROR),
        (wrap(torch.AcceleratorError("CUDA error: device-side assert triggered")), Cause.DEVICE_ERROR),
        (RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling cublasSgemm"), Cause.DEVICE_ERROR),
        (torch.AcceleratorError("CUDA error: out of memory"), Cause.OUT_OF_MEMORY),
        (wrap(RuntimeError("shapes cannot be multiplied")), Cause.USER_ERROR),
    ],
)
def test_device_errors_are_recognized(error, cause):
    assert classify_error(error).cause is cause
