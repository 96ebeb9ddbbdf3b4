"""A search from Python on a cluster that it shares with its script, without a controller."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group

import ripieno
from ripieno.errors import SpecInvalid
from ripieno.orchestrator.engine.worker_pools import worker_demand
from ripieno.orchestrator.runs.from_python.script_cluster import choose_workers
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import PYTHON_SEARCH, Call
from tests.support.controller_deployment import eventually
from tests.support.ray_cluster import start_ray_cluster

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


def count_groups(state):
    return sum(group["state"] == state for group in placement_group_table().values())


def test_a_search_starts_on_what_is_free_grows_and_releases_only_idle_workers(tmp_path, monkeypatch):
    def objective(config):
        with (tmp_path / f"started-{config['x']}").open("a") as starts:
            starts.write("x")
        while not (tmp_path / f"finish-{config['x']}").exists():
            time.sleep(0.05)
        return {"loss": config["x"]}

    def steer(other_job):
        try:
            eventually((tmp_path / "started-0").exists)
            assert 1 <= count_groups("PENDING") <= 20
            remove_placement_group(other_job)
            eventually((tmp_path / "started-1").exists)
            (tmp_path / "finish-0").touch()
            eventually(lambda: (count_groups("CREATED"), count_groups("PENDING")) == (1, 0))
        finally:
            (tmp_path / "finish-0").touch()
            (tmp_path / "finish-1").touch()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(worker_demand, "LINGER_S", 0.0)
    options = {"space": {"x": {"choice": [0, 1]}}, "metric": "loss", "tracking": {"enabled": False}}
    options |= {"enqueue": [{"x": 0}, {"x": 1}], "trials": 2, "method": "random"}
    with start_ray_cluster(cpus=2) as cluster, ray.init(cluster.address), ThreadPoolExecutor() as threads:
        monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
        assert choose_location(Call(PYTHON_SEARCH)).cluster.value == cluster.address
        with pytest.raises(SpecInvalid, match="3 CPUs"):
            ripieno.search(objective, resources={"per_worker": {"cpu": 3}}, **options)
        other_job = placement_group([{"CPU": 1}])
        assert other_job.wait(60)
        steering = threads.submit(steer, other_job)
        result = ripieno.search(objective, workers=choose_workers(100_000, {}, cluster.address), **options)
        steering.result()
    assert result.best_config == {"x": 0}
    assert [file.read_text() for file in tmp_path.glob("started-*")] == ["x", "x"]
