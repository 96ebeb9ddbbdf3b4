"""On a heterogeneous cluster, Ray places a run in the node pool that the controller chose."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import ray
from ray.cluster_utils import Cluster
from ray.util import placement_group_table

from ripieno.cluster.launchers import GPU_TYPE, Member, RayLauncher, ResourceRequest, connect_to_ray, list_nodes
from ripieno.cluster.launchers.ray_reservations_and_actors import Placement, Reservation
from ripieno.orchestrator.controller.node_pools import count_pools, make_label_selector, make_pool_name, match_pools
from tests.support.ray_cluster import NODE, drain, start_ray_cluster
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.integration


NODES = [
    {"num_cpus": 2, "num_gpus": 2, "labels": {GPU_TYPE: "H100", "zone": "a"}},
    {"num_cpus": 3, "num_gpus": 1, "labels": {GPU_TYPE: "A100", "zone": "a"}},
]

PLACEMENTS: Mapping[Placement, int] = {"pack": 1, "spread": 2, "strict_pack": 1}
"""The number of nodes that two workers use, if each node fits both."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_ray_cluster(cpus=1) as cluster:
        for node in NODES:
            cluster.add_node(**{**NODE, "include_log_monitor": False, **node})
        yield cluster


@pytest.fixture
def address(cluster: Cluster) -> str:
    return str(cluster.address)


@pytest.mark.filterwarnings("ignore")  # Ray's own
def test_a_run_in_a_node_pool_is_placed_on_its_nodes(address: str) -> None:
    with connect_to_ray(address):
        capacity = count_pools(list_nodes(address))
        assert capacity == {"CPU": 1, "GPU": 0, "CPU zone=a": 5, "GPU H100 zone=a": 2, "GPU A100 zone=a": 1}
        labels = {node["NodeID"]: node["Labels"] for node in ray.nodes()}
        wanted = match_pools("CPU", capacity) + match_pools("GPU zone=a", capacity)
        reservations = [
            Reservation([ResourceRequest(0.2, part.startswith("GPU"), make_label_selector(part, capacity))])
            for part in wanted
        ]
        assert all(reservation.wait(30) for reservation in reservations)
        found = []
        for table in placement_group_table().values():
            own = labels[table["bundles_to_node_id"][0]]
            kind = "GPU" if "GPU" in table["bundles"][0] else "CPU"
            found.append(make_pool_name(kind, {name: own[name] for name in own.keys() & {GPU_TYPE, "zone"}}))
        assert sorted(found) == sorted(wanted)


@pytest.mark.filterwarnings("ignore")
def test_members_are_packed_spread_or_placed_on_one_node(cluster: Cluster, address: str) -> None:
    for _ in range(2):
        cluster.add_node(**{**NODE, "include_log_monitor": False, "num_cpus": 8, "labels": {"zone": "p"}})
    aggregator, worker = ResourceRequest(0.5, labels={"zone": "p"}), ResourceRequest(labels={"zone": "p"})
    with connect_to_ray(address):
        for placement, nodes in PLACEMENTS.items():
            before = placement_group_table().keys()
            assert Reservation([aggregator, worker, worker], placement).wait(30)
            (new,) = placement_group_table().keys() - before
            where = placement_group_table()[new]["bundles_to_node_id"]
            assert len({where[1], where[2]}) == nodes
        assert not Reservation([worker] * 9, "strict_pack").wait(1)


@pytest.mark.filterwarnings("ignore")
def test_each_member_sees_the_gpu_that_it_has_reserved(address: str, tmp_path: Path) -> None:
    launcher, files = RayLauncher(address), [tmp_path / "one", tmp_path / "other"]
    try:
        one = ResourceRequest(0.1, 1, {GPU_TYPE: "H100"})
        launcher.set_members(
            [Member(file.name, "tests.support.forked_entry_points:record_gpus", str(file), one) for file in files],
            Mock(),
        )
        wait_until(lambda: all(file.exists() and file.read_text() for file in files))
    finally:
        launcher.close()
    assert {file.read_text() for file in files} == {"0", "1"}


@pytest.mark.filterwarnings("ignore")
def test_a_member_that_died_twice_or_is_slow_moves_to_another_node(
    cluster: Cluster, address: str, tmp_path: Path
) -> None:
    node: Mapping[str, Any] = {**NODE, "include_log_monitor": False, "num_cpus": 1, "labels": {"zone": "d"}}
    for _ in range(2):
        cluster.add_node(**node)
    file, launcher = tmp_path / "begun", RayLauncher(address)
    try:
        mortal = Member(
            "mortal",
            "tests.support.forked_entry_points:record_and_die_twice",
            str(file),
            ResourceRequest(labels=node["labels"]),
        )
        launcher.set_members([mortal], Mock())
        (first,) = _granted()
        wait_until(lambda: file.exists() and file.read_text() == "begun " * 3, within_s=60)
        (now,) = _granted()
        assert now != first
        launcher.avoid_node("mortal")
        wait_until(lambda: file.read_text() == "begun " * 4, within_s=60)
        assert _granted() == {first}
    finally:
        launcher.close()


def _granted() -> set[str]:
    """Nodes on which something is reserved."""
    tables = placement_group_table().values()
    return {node for table in tables if table["state"] == "CREATED" for node in table["bundles_to_node_id"].values()}


@pytest.mark.filterwarnings("ignore")
def test_members_leave_a_draining_node_and_preempt_others_for_capacity(
    cluster: Cluster, address: str, tmp_path: Path
) -> None:
    node: Mapping[str, Any] = {**NODE, "include_log_monitor": False, "num_cpus": 1, "labels": {"zone": "c"}}
    needed, other = (
        Member(
            name,
            "tests.support.forked_entry_points:record_and_stay",
            str(tmp_path / name),
            ResourceRequest(labels=node["labels"]),
        )
        for name in ("needed", "other")
    )

    def wait_for_starts(member: Member, times: int) -> None:
        file = Path(member.argument)
        wait_until(lambda: file.exists() and file.read_text() == "begun " * times, within_s=120)

    launcher, lost = RayLauncher(address), dict[str, bool]()
    watcher = Mock(died=lambda member, _: lost.update({member: launcher.is_node_lost(member)}))
    try:
        first = cluster.add_node(**node)
        launcher.set_members([needed], watcher)
        wait_for_starts(needed, 1)
        cluster.add_node(**node)
        launcher.set_members([needed, replace(other, needed=False)], watcher)
        wait_for_starts(other, 1)
        drain(cluster, first)
        wait_for_starts(needed, 2)
        assert lost == {"needed": True, "other": False}
        assert count_pools(list_nodes(address))["CPU zone=c"] == 1
    finally:
        launcher.close()
