"""The settings in a hint about resources are accepted when the user applies them."""

import re
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from ripieno.cluster.launchers import ResourceRequest, capacity_check
from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

pytestmark = pytest.mark.slow

SEARCH = {"workers": 5, "space": {"optimizer.lr": {"log": [0.01, 0.1]}}}
SPECS = {
    "train": {"task": "a:B", "train": {"workers": 4}, "inject": {"slow": {"worker": 3, "factor": 5}}},
    "elastic": {"task": "a:B", "train": {"workers": {"min": 3, "max": 6}}},
    "fsdp": {"task": "a:B", "train": {"workers": 2, "trainer": "fsdp"}},
    "federate": {"task": "a:B", "federate": {"workers": 3, "clients": 8, "rounds": 2}},
    "search": {"task": "a:B", "search": SEARCH},
    "objective": {"search": {**SEARCH, "objective": "a:b", "metric": "loss"}},
    "merge": {"task": "a:B", "merge": {"workers": 2, "sources": ["run:a", "run:b"]}},
    "chain": {"task": "a:B", "train": {"workers": 1}, "then": [{"train": {"workers": 3}}]},
    "nodes": {"command": {"args": ["true"], "workers": 4}},
    "ranks": {"command": {"args": ["true"], "processes": 4}},
}


@pytest.fixture(params=[0, 1, 3, 8, (1, 1), (0, 2, 4)], ids=str)
def cluster(request, monkeypatch):
    """This machine with a number of GPUs, or nodes with such numbers."""
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if isinstance(request.param, int):
        monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", f'{{"GPU": {request.param}}}')
        return Prestart(None)
    nodes = [SimpleNamespace(total=ResourceRequest(8, gpus, {}, 32)) for gpus in request.param]
    monkeypatch.setattr(capacity_check, "read_cluster", lambda _: SimpleNamespace(nodes=nodes, autoscaler=""))
    return Prestart("127.0.0.1:1")


def check(data, overrides, cluster):
    """Return the refusal, the warnings and the suggested overrides."""
    with capture_logs() as logs:
        refusal = "".join(found.message for found in make_capacity_check(cluster)(check_statically(data, overrides)))
    return refusal, logs, re.findall(r"--set (\S+)", refusal + "".join(entry.get("so", "") for entry in logs))


@pytest.mark.parametrize("verb", SPECS)
def test_a_hint_is_accepted_and_has_its_effect(cluster, verb):
    for per_worker in ({}, {"gpu": 1}, {"gpu": 16}, {"cpu": 12}, {"memory_gb": 50_000}):
        data = {**SPECS[verb], "resources": {"per_worker": per_worker}}
        refusal, before, overrides = check(data, [], cluster)
        if refusal or (before and not per_worker):
            assert overrides, (per_worker, refusal)
        again, after, _ = check(data, overrides, cluster)
        assert not again
        if overrides and before and after:
            assert after[0]["used"] > before[0]["used"]
