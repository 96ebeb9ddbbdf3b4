"""A run says when it leaves GPUs unused."""

import pytest
from structlog.testing import capture_logs

from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart


@pytest.mark.parametrize(
    ("gpus", "workers", "per_worker", "used"),
    [
        (2, 2, {}, [0]),
        (2, 1, {"gpu": 1}, [1]),
        (2, 2, {"gpu": 0.4}, [1]),
        (2, 2, {"gpu": 0.6}, []),
        (2, {"min": 1, "max": 2}, {"gpu": 1}, []),
        (2, 2, {"gpu": 0}, []),
        (0, 2, {}, []),
    ],
)
def test_unused_gpus_are_reported_unless_the_spec_declines_them(monkeypatch, gpus, workers, per_worker, used):
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", f'{{"GPU": {gpus}}}')
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    spec = check_statically({"task": "a:B", "train": {"workers": workers}, "resources": {"per_worker": per_worker}})
    with capture_logs() as logs:
        assert not list(make_capacity_check(Prestart(None))(spec))
    assert [entry["used"] for entry in logs] == used
