"""A host with a slow network link, on testbed hosts with real Ray nodes."""

from __future__ import annotations

import pytest

from benchmarks.multi_node.launch import Cluster, Job
from benchmarks.multi_node.step_metrics import compute_link_bytes
from benchmarks.testbed import Hosts, find_missing_requirement

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]

JOB = Job(hosts=4, parameters=2_000_000, compute_s=0.2)
GRADIENT_BYTES = 4 * JOB.parameters


def test_training_continues_without_a_host_whose_link_becomes_slow() -> None:
    overrides = ["train.workers={min: 3, max: 4}", "train.exchange=collective"]
    with Hosts(5, 1e9) as hosts, Cluster(hosts).run_ripieno(JOB, overrides) as training:
        training.wait_for_workers(4)
        victim = training.choose_victim()
        assert min(compute_link_bytes(training.record_steps(6), victim.number)) > GRADIENT_BYTES

        victim.limit_rate(5e7)
        training.record_steps(6)
        steps = training.record_steps(6)
        assert max(compute_link_bytes(steps, victim.number)) < GRADIENT_BYTES / 100
        assert max(step.gradients for step in steps) == 3
