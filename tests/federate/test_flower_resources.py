"""The workers that a Flower project gets from its client-resources, its spec and the machine."""

import os

import pytest

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.federate.flower.client_resources import add_client_workers
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically, read_source
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.yaml_loading import apply_overrides

CPU = "resources.per_worker.cpu"
GPU = "resources.per_worker.gpu"


@pytest.mark.parametrize(
    ("asked", "overrides", "local_gpus", "expected"),
    [
        ("", [], 0, (6, 6, 1, 0, 1, False)),
        ("num-cpus = 2, num-gpus = 0.5", [], 0, (3, 3, 2, 0, 2, False)),
        ("num-cpus = 64", [], 0, (1, 1, 6, 0, 6, False)),
        ("num_gpus = 0.4", [], 2, (4, 4, 1, 0.4, 1, False)),
        ("num-cpus = 2, num-gpus = 1", [], None, (1, 10, 2, 1, 2, False)),
        ("num-gpus = 1", [f"{GPU}=0"], None, (1, 10, 1, 0, 1, False)),
        ("num-gpus = 1", ["flower.workers=3", f"{CPU}=4"], None, (3, 3, 4, 1, 4, False)),
        ("num-gpus = 1", [f"{CPU}=8", f"{GPU}=4"], None, (4, 4, 2, 1, 1, True)),
        ("", [f"{CPU}=8", f"{GPU}=1", "threads=2"], None, (4, 4, 2, 0.25, 2, True)),
        ("", [f"{CPU}=3", f"{GPU}=2"], None, (3, 3, 1, 0.5, 1, True)),
        ("", [f"{GPU}=1"], None, (1, 1, 1, 1, 1, True)),
        ("num-gpus = 1", [f"format={FORMAT}", f"{CPU}=4"], None, (1, 1, 4, 0, 1, False)),
    ],
)
def test_each_worker_has_the_resources_of_one_client(tmp_path, monkeypatch, asked, overrides, local_gpus, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(6))
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", f'{{"GPU": {local_gpus or 0}}}')
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    options = f"{{num-supernodes = 10, backend.client-resources = {{{asked}}}}}"
    (tmp_path / "pyproject.toml").write_text(f'[tool.flwr.federations]\ndefault = "a"\na.options = {options}')
    given = apply_overrides(read_source(Spec(flower={"project": str(tmp_path)})), overrides)
    source = add_client_workers(given, on_cluster=local_gpus is None)
    spec = check_statically(source)
    each = spec.resources.per_worker
    workers = (spec.flower.initial_worker_count, spec.flower.max_worker_count)
    assert (*workers, each.cpu, each.gpu, spec.threads, not spec.has_aggregator) == expected
    assert check_statically(add_client_workers(source, on_cluster=False)) == spec
