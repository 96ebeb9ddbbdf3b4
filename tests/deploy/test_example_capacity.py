"""The examples in deploy/ fit the nodes that they ask for."""

import re
from pathlib import Path

import yaml

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.capacity_check import require_capacity
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runtime.workers.resource_reservations import list_initial_resources

ROOT = Path(__file__).parents[2]


def test_the_slurm_example_uses_all_its_gpus():
    script = (ROOT / "deploy/slurm.sh").read_text()
    nodes, gpus, cpus = (int(re.search(rf"--{name}\S*=(\d+)", script)[1]) for name in ("nodes", "gpus", "cpus"))
    needs = list_initial_resources(check_statically({"task": "a:B", "train": {}}, re.findall(r"--set (\S+)", script)))
    require_capacity(needs, [ResourceRequest(cpus, gpus)] * nodes, "the job")
    assert sum(need.gpu for need in needs) == nodes * gpus


def test_the_example_run_fits_the_ray_job_and_the_chart():
    job = next(yaml.safe_load_all((ROOT / "deploy/kuberay/rayjob.yaml").read_text()))["spec"]
    needs = list_initial_resources(check_statically(ROOT / re.search(r"\S+\.yaml", job["entrypoint"])[0]))
    (group,) = job["rayClusterSpec"]["workerGroupSpecs"]
    cpus = group["template"]["spec"]["containers"][0]["resources"]["limits"]["cpu"]
    require_capacity(needs, [ResourceRequest(cpus)] * group["replicas"], "the RayJob")
    chart = yaml.safe_load((ROOT / "deploy/helm/ripieno/values.yaml").read_text())["ray"]
    require_capacity(needs, [ResourceRequest(chart["resources"]["cpu"])] * chart["workers"], "the chart")
