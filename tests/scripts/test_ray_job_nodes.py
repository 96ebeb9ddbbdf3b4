"""A Ray job's node derives the pending demand from its cluster's load, and builds its Ray's environment."""

import subprocess

import pytest

from ripieno.cluster.launchers.cluster_load import ClusterLoad, NodeLoad, Pending
from ripieno.orchestrator.scripts.launch.ray_job_settings import HeadAccess, RayJobSettings, RayNode
from ripieno.orchestrator.scripts.ray_jobs import node_environment
from ripieno.orchestrator.scripts.ray_jobs.job_report import Bundle, Demand
from ripieno.orchestrator.scripts.ray_jobs.pending_demand import find_demand, is_dispensable, list_foreign_names
from ripieno.orchestrator.scripts.ray_jobs.ray_start import RUN_LABEL
from ripieno.orchestrator.scripts.ray_jobs.stall_detection import StallDetector, Task
from ripieno.orchestrator.spec.external_program_section import RayJob

CPU, GPU = {"CPU": 1.0}, {"GPU": 1.0}
ONE_CPU, ONE_GPU = Bundle(cpu=1), Bundle(gpu=1)
HEAD = NodeLoad("head", CPU, CPU)


def make_added(name, free=1.0, idle_s=0.0, run=""):
    return NodeLoad(name, {"GPU": 2.0}, {"GPU": free}, {RUN_LABEL: run or name}, idle_s)


@pytest.mark.parametrize(
    ("added", "pending", "expected"),
    [
        ([], Pending([CPU]), []),
        ([], Pending([CPU], 4), [Demand((ONE_CPU,), 3)]),
        ([], Pending([CPU, GPU, GPU], 1, "PACK"), [Demand((ONE_GPU, ONE_GPU))]),
        ([], Pending([CPU, GPU, GPU], 1, "STRICT_PACK"), [Demand((Bundle(gpu=2, cpu=1),))]),
        ([make_added("a", 2)], Pending([GPU] * 3, 1, "STRICT_SPREAD"), [Demand((ONE_GPU, ONE_GPU), is_spread=True)]),
        ([make_added("a")], Pending([GPU] * 3, 1, "PACK"), [Demand((ONE_GPU,) * 2)]),
        ([make_added("a", 2, idle_s=1)], Pending([GPU] * 3, 1, "PACK"), [Demand((ONE_GPU,) * 3)]),
        ([make_added("a", 2, idle_s=1)], Pending([GPU] * 2, 1, "PACK"), []),
        ([], Pending([{**GPU, "accelerator_type:H100": 0.001}]), [Demand((ONE_GPU,), gpu_type="H100")]),
        ([], Pending([{"memory": 2e9}]), [Demand((Bundle(memory_gb=2),))]),
        ([], Pending([{"CPU_group_0_ab": 1, "bundle_group_ab": 0.001}], 3), []),
        ([], Pending([{**GPU, "node:10.0.0.1": 0.001}]), []),
        ([], Pending([GPU], selectors=["ray.io/node-id"]), []),
    ],
)
def test_the_demand_is_what_only_new_nodes_could_hold(added, pending, expected):
    load = ClusterLoad([HEAD, *added], [pending])
    assert (list(find_demand(load)), list_foreign_names(load)) == (expected, set())


def test_custom_resources_and_labels_are_named_and_add_no_node():
    load = ClusterLoad([HEAD], [Pending([{**GPU, "TPU": 1}]), Pending([GPU], selectors=["zone"])])
    assert (find_demand(load), list_foreign_names(load)) == ((), {"TPU", "zone"})


def test_a_requested_size_adds_nodes_and_keeps_them():
    idle = make_added("a", 2, idle_s=99)
    for number, missing, is_kept in ((0, 0, False), (2, 0, True), (5, 3, True)):
        load = ClusterLoad([HEAD, idle], requested=[Pending([GPU], number)])
        assert sum(len(demand.bundles) for demand in find_demand(load)) == missing
        assert is_dispensable(idle, load, 30) is not is_kept


def test_nodes_that_came_together_leave_together():
    idle = make_added("a", 2, idle_s=99, run="both")
    for idle_s in (0, 29, 31):
        load = ClusterLoad([HEAD, idle, make_added("b", idle_s=idle_s, run="both"), make_added("other")])
        assert is_dispensable(idle, load, 30) is (idle_s > 30)


@pytest.mark.parametrize(
    ("list_tasks", "prints", "stalled_s"),
    [
        (lambda now_s: {Task("made", "a", False)}, True, 30),
        (lambda now_s: {Task("waits", "head", True), Task(f"poll {now_s}", "head", False)}, True, 30),
        (lambda now_s: {Task(f"step {now_s}", "a", False)}, False, None),
        (lambda now_s: {Task("trial", "a", True)}, True, None),
        (lambda now_s: {Task("rendezvous", "a", True)}, False, 600),
        (lambda now_s: None, False, None),
    ],
    ids=["idle actors", "a waiting head", "short tasks", "a long task", "a silent task", "no answer"],
)
def test_a_job_is_stalled_only_if_nothing_happens_on_its_added_nodes(list_tasks, prints, stalled_s):
    load = ClusterLoad([HEAD, make_added("a", 0)], [Pending([GPU])])
    detector = StallDetector(lambda: list_tasks(now_s), silence_s=600)
    for now_s in range(900):
        is_stalled = detector.update(load, find_demand(load), now_s * prints, now_s)
        assert is_stalled is (stalled_s is not None and now_s >= stalled_s), now_s
    assert not detector.update(load, (), 0, 900)


def build_environment(folder, own=(), shared=None, **options):
    job = RayJobSettings(RayJob(**options).model_dump(), 1, 0, 0, None, own)
    head = HeadAccess("10.0.0.1:5", "own token", shared or {})
    return node_environment.build_environment(RayNode(job, "run", [], 0, 1, "10.0.0.1", head, 30, ""), head, folder)


def test_a_job_inherits_nothing_that_names_the_shared_cluster(tmp_path, monkeypatch):
    outer = ("RAY_ADDRESS", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH", "RAY_REDIS_ADDRESS", "RIPIENO_RAY_CLUSTER")
    for name in (*outer, "RAY_OF_A_LATER_VERSION", "RIPIENO_ENGINE_FILE", "RIPIENO_CHECKPOINT_DIR"):
        monkeypatch.setenv(name, "outer")
    monkeypatch.setenv("RAY_DEDUP_LOGS", "0")
    variables = build_environment(tmp_path, ["RAY_DEDUP_LOGS"], {"RIPIENO_CHECKPOINT_DIR": "/of/the/job"})
    assert "outer" not in variables.values()
    names = ("RAY_AUTH_TOKEN", "RAY_DEDUP_LOGS", "RIPIENO_CHECKPOINT_DIR")
    assert [variables[name] for name in names] == ["own token", "0", "/of/the/job"]


@pytest.mark.parametrize("own", [{}, {"MLFLOW_TRACKING_URI": "http://mine"}])
def test_a_job_that_names_its_own_mlflow_gets_no_run_of_ours(tmp_path, monkeypatch, own):
    monkeypatch.setenv("MLFLOW_RUN_ID", "ours")
    assert ("MLFLOW_RUN_ID" in build_environment(tmp_path, runtime_env={"env_vars": own})) is not bool(own)


def test_a_launch_script_cannot_stop_or_start_ray(tmp_path, monkeypatch):
    """`echo` stands in for Python, so that no real `ray stop` can run, whatever the wrapper does."""
    monkeypatch.setattr("sys.executable", "/bin/echo")
    monkeypatch.setenv("PATH", str(tmp_path / "nothing"))
    script = "ray stop --force && ray start --head && ray job list"
    ran = subprocess.run(["/bin/sh", "-c", script], env=build_environment(tmp_path), capture_output=True, check=True)
    assert (ran.stdout, ran.stderr.count(b"\n")) == (b"-m ray.scripts.scripts job list\n", 2)
