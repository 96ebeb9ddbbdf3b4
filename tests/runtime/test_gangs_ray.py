"""A worker whose ranks are on two nodes of a Ray cluster, because neither fits both."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from ray.cluster_utils import Cluster
from ray.util import placement_group_table

from ripieno.cluster.launchers import Member, RayLauncher
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.runtime.workers.worker_launch import make_ray_pool_opener
from tests.runtime.test_gangs import Departures, forked, make_spec
from tests.support.ray_cluster import NODE, start_ray_cluster
from tests.support.remote_worker import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.filterwarnings("ignore")]  # Ray's own


@pytest.fixture
def once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Whichever process of number 1 finds it is killed; see `KilledRank`."""
    path = tmp_path / "once"
    monkeypatch.setenv("KILL_ONCE", str(path))
    return path


@pytest.fixture
def cluster(once: Path) -> Iterator[Cluster]:
    """A cluster of three nodes."""
    with start_ray_cluster(cpus=1) as cluster:
        for _ in range(2):
            cluster.add_node(**{**NODE, "include_log_monitor": False, "num_cpus": 1})
        yield cluster


def test_weights_equal_those_of_one_host_after_a_rank_on_the_second_node_is_killed(
    tmp_path: Path, once: Path, cluster: Cluster
) -> None:
    train = {"workers": 1, "trainer": "fsdp", "batch_size": 5, "local_steps": 2, "epochs": 1}
    local = start(make_spec(tmp_path, "KilledRank", **train), open_pool=forked)
    once.touch()
    lost = Departures()
    on_nodes = make_spec(tmp_path, "KilledRank", hosts=2, **train)
    outcome = start(on_nodes, open_pool=make_ray_pool_opener(Prestart(cluster.address)), observers=[lost])
    assert (outcome.outcome, lost.causes) == ("done", [Cause.LOST_WORKER]), outcome.reason
    assert outcome.weights_sha256 == local.weights_sha256 != ""
    assert replay(outcome.folder).weights_sha256 == outcome.weights_sha256


def test_a_two_node_member_restarts_elsewhere_when_one_node_is_lost(cluster: Cluster, tmp_path: Path) -> None:
    file, launcher, lost = tmp_path / "begun", RayLauncher(cluster.address), list[bool]()
    entry, peer_entry = (
        f"tests.support.forked_entry_points:{name}" for name in ("record_peer_hosts", "accept_first_host")
    )
    member = Member("both", entry, str(file), hosts=2, peer_entry=peer_entry)
    try:
        launcher.set_members([member], Mock(died=lambda member, _: lost.append(launcher.is_node_lost(member))))
        wait_until(lambda: file.exists() and file.read_text() == "begun with 1 ", within_s=120)
        (table,) = placement_group_table().values()
        node_ids = table["bundles_to_node_id"].values()
        cluster.remove_node(
            next(node for node in cluster.worker_nodes if node.node_id in node_ids),
            allow_graceful=False,
        )
        wait_until(lambda: file.read_text() == "begun with 1 " * 2, within_s=120)
        assert lost[0], "and not the member itself"
    finally:
        launcher.close()
