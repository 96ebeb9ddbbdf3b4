"""Searches on testbed hosts with real Ray nodes."""

import json
import time
from collections import Counter

import psutil
import pytest

import ripieno
from benchmarks.testbed import Hosts, find_missing_requirement
from benchmarks.testbed.ray_cluster import ROOT, RayCluster
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.replay.journal_replay import ReplayCheck
from ripieno.orchestrator.runs.state_machine_factory import build_core
from tests.search.test_objective_processes import DISTRIBUTED
from tests.support.search_objectives import compute_loss, descend, read_notes

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]

OLD_CPU = {
    "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4",
    "OPENBLAS_CORETYPE": "Nehalem",
    "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX2,-FMA",
}


class Project:
    """A folder from which host 0 starts searches on the three other hosts."""

    def __init__(self, hosts):
        self.hosts, self.folder, self.log = hosts, hosts.folder / "project", hosts.folder / "log"
        self.folder.mkdir()
        (self.folder / "tuned.py").write_text((ROOT / "tests/support/search_objectives.py").read_text())
        self.cluster = RayCluster(hosts, [0, 1, 1, 1])

    def write_spec(self, search, **top):
        spec = {"search": {"metric": "loss", **search}, "tracking": {"enabled": False}, **top}
        (self.folder / "spec.json").write_text(json.dumps(spec))

    def start(self, *words, environment=None):
        return self.hosts[0].start(["ripieno", *words], log=self.log, cwd=self.folder, environment=environment or {})

    def run(self, *words):
        assert self.start(*words).wait() == 0, self.log.read_text()[-3000:]
        return ripieno.SearchResult.load("last", state=self.folder / "runs")

    def wait_for_calls(self, engine, count):
        while not (calls := self.folder / "calls").exists() or calls.read_text().count("\n") < count:
            assert engine.poll() is None, self.log.read_text()[-3000:]
            time.sleep(0.2)


@pytest.fixture
def project():
    with Hosts(4, 1e9) as hosts:
        yield Project(hosts)


def test_a_large_search_loses_a_host_and_its_engine_resumes_on_another_cpu_and_is_extended(project):
    space = {"x": {"float": [-1, 1]}, "y": {"log": [0.001, 1]}}
    project.write_spec({"objective": "tuned:counted", "space": space, "method": "tpe", "trials": 10_000, "workers": 3})
    engine = project.start("run", "spec.json", "--name", "large", environment=OLD_CPU)
    project.wait_for_calls(engine, 1000)
    project.hosts[3].kill()
    project.wait_for_calls(engine, 3000)
    psutil.Process(engine.pid).children()[0].kill()
    engine.wait()
    run = read_run(project.folder / "runs/large")
    (replayed := ReplayCheck(build_core(run.spec))).run(run.journal.records())
    finished = {number for number, trial in replayed.core.strategy.progress.trials.items() if trial.status == "done"}
    before = len(read_notes(project.folder))
    assert len(finished) >= 2990

    project.cluster.start_node(project.hosts[3], 1)
    project.run("resume", "large")
    project.run("replay", "large")
    project.run("show", "large", "--why")
    result = project.run("run", "spec.json", "--set", "search.extends=large", "--set", "search.trials=1000")
    calls, rows = [entry["trial"] for entry in read_notes(project.folder)], result.trials.to_pylist()
    assert finished.isdisjoint(calls[before:])
    assert len(calls) - 3 <= len(Counter(calls)) == len({row["params"] for row in rows}) == 11_000
    assert [row["value"] for row in rows] == [compute_loss(json.loads(row["params"]), 1) for row in rows]
    assert result.best_value == min(row["value"] for row in rows)


def test_checkpoints_move_between_hosts_and_a_trial_spans_two(project):
    space = {"x": {"float": [0.01, 1]}}
    project.write_spec({"objective": "tuned:descending", "space": space, "method": "pbt", "epochs": 9, "workers": 3})
    result = project.run("run", "spec.json")
    assert result.best_value == descend(json.loads((result.best_checkpoint / "state/rates").read_text()))

    search = {"command": ["python", "-c", DISTRIBUTED, "{x}"], "space": {"x": {"choice": [0, 5]}}, "workers": 1}
    project.write_spec(search, resources={"per_worker": {"cpu": 2, "hosts": 2}})
    assert project.run("run", "spec.json").best_value == 15
