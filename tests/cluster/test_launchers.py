"""Capacity checks, restart backoff and launcher errors."""

from __future__ import annotations

import pickle
from decimal import Decimal
from math import inf

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from ripieno.cluster.launchers import CannotFit, ClusterBusy, NoCluster, ResourceRequest, TokenRefused, check_fits
from ripieno.cluster.launchers.capacity_check import require_capacity
from ripieno.cluster.launchers.errors import EngineUnreachable
from ripieno.cluster.launchers.launcher_interface import HEALTHY_S, RESTARTS, RestartPolicy


@given(st.lists(st.builds(ResourceRequest, st.integers(1, 4), st.integers(0, 2)), min_size=1, max_size=6))
def test_requests_split_from_nodes_fit_those_nodes(needs: list[ResourceRequest]) -> None:
    require_capacity(needs, needs, "the cluster")


@given(st.lists(st.decimals("0.0001", 4, places=4), min_size=1, max_size=30))
@example([Decimal("0.5"), Decimal("0.1")])
@example([Decimal("0.5"), *[Decimal("0.3")] * 5])
@example([Decimal("0.9")] * 7)
def test_fractions_that_exactly_fill_a_node_fit(cores: list[Decimal]) -> None:
    needs = [ResourceRequest(float(each)) for each in cores]
    require_capacity(needs, [ResourceRequest(float(sum(cores)))], "the cluster")


@pytest.mark.parametrize(("share", "gpus", "most"), [(0.6, 2, 2), (0.1, 1, 10), (0.3, 3, 9), (0.5, 2, 4), (2, 5, 2)])
def test_a_fractional_gpu_must_fit_on_one_device(share: float, gpus: int, most: int) -> None:
    nodes = [ResourceRequest(64, gpus)]
    require_capacity([ResourceRequest(0.5), *[ResourceRequest(1, share)] * most], nodes, "the cluster")
    with pytest.raises(CannotFit):
        require_capacity([ResourceRequest(1, share)] * (most + 1), nodes, "the cluster")


@given(st.lists(st.floats(0.0001, 4), min_size=1, max_size=30))
@example([0.5, 0.1])
@example([0.66666667] * 3)
def test_the_local_machine_accepts_any_cpu_request(cores: list[float]) -> None:
    check_fits(None, [ResourceRequest(each) for each in cores])


def test_only_gpus_limit_the_local_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ripieno.cluster.launchers.capacity_check.count_local_gpus", lambda: 1)
    with pytest.raises(CannotFit, match=r"2 GPUs.*this machine has 1 GPU"):
        check_fits(None, [ResourceRequest(1, 1)] * 2)


@pytest.mark.parametrize(
    ("needs", "nodes", "expected"),
    [
        (
            [ResourceRequest(1, 1)] * 8,
            [ResourceRequest(8, 4), ResourceRequest(8, 2)],
            "8 CPUs and 8 GPUs.* 16 CPUs and 6 GPUs",
        ),
        (
            [ResourceRequest(4)] * 2,
            [ResourceRequest(4), ResourceRequest(3)],
            "8 CPUs.* 7 CPUs",
        ),
        (
            [ResourceRequest(4)] * 2,
            [ResourceRequest(4), ResourceRequest(2), ResourceRequest(2)],
            "2 processes.* 4 CPUs.*not have enough",
        ),
        (
            [ResourceRequest(4)],
            [ResourceRequest(3), ResourceRequest(3)],
            "4 CPUs on one node",
        ),
        ([ResourceRequest()], [], "1 CPU.* none"),
        (
            [ResourceRequest(labels={"zone": "a"})],
            [ResourceRequest(), ResourceRequest(labels={"zone": "b"})],
            "zone=a.*zone=b",
        ),
        (
            [ResourceRequest(labels={"zone": "a"})] * 2,
            [ResourceRequest(2), ResourceRequest(labels={"zone": "a"})],
            "2 processes.* 1 CPU.*not have enough",
        ),
    ],
    ids=[
        "too few GPUs",
        "too few CPUs",
        "too small nodes",
        "no node for all",
        "no nodes",
        "no such label",
        "too few with that label",
    ],
)
def test_an_unsatisfiable_request_is_rejected_with_the_amounts(
    needs: list[ResourceRequest], nodes: list[ResourceRequest], expected: str
) -> None:
    with pytest.raises(CannotFit) as refused:
        require_capacity(needs, nodes, "the cluster")
    assert refused.match(expected)


def test_fractions_of_a_gpu_share_it() -> None:
    require_capacity([ResourceRequest(1, 0.5)] * 4, [ResourceRequest(4, 2)], "the cluster")


def test_local_cpus_may_be_oversubscribed() -> None:
    assert check_fits(None, [ResourceRequest(1000)] * 2)["CPU"] == 2000


@pytest.mark.parametrize("address", ["127.0.0.1:1", "nowhere.invalid:6379", "ray://127.0.0.1:10001", "6379", "host:x"])
def test_a_missing_cluster_is_reported_immediately(address: str) -> None:
    with pytest.raises(NoCluster, match="no Ray cluster at"):
        check_fits(address, [ResourceRequest()])


def test_a_member_that_keeps_dying_is_restarted_with_backoff_up_to_a_limit() -> None:
    restarts = RestartPolicy()
    pauses_s = [restarts.record_death(uptime_s=1.0) for _ in range(RESTARTS)]
    assert all(pauses_s)
    assert pauses_s == sorted(pauses_s, key=lambda pause_s: pause_s or 0.0)
    assert restarts.record_death(uptime_s=1.0) is None


def test_unlimited_restarts_have_a_bounded_backoff() -> None:
    restarts = RestartPolicy(limit=inf)
    pauses_s = [restarts.record_death(uptime_s=1.0) for _ in range(10 * RESTARTS)]
    assert pauses_s[RESTARTS - 1 :] == [max(filter(None, pauses_s))] * (9 * RESTARTS + 1)


def test_a_long_lived_member_resets_its_backoff() -> None:
    restarts = RestartPolicy()
    first = restarts.record_death(uptime_s=1.0)
    for _ in range(3 * RESTARTS):
        assert restarts.record_death(uptime_s=HEALTHY_S) == first


@pytest.mark.parametrize(
    "error",
    [
        NoCluster("h:1", "gone"),
        TokenRefused("h:1", "another"),
        CannotFit("2 CPUs", "there is 1"),
        ClusterBusy("2 CPUs", 60.0),
        EngineUnreachable("node", "h:1", "timed out"),
    ],
)
def test_errors_survive_pickling(error: Exception) -> None:
    again = pickle.loads(pickle.dumps(error))
    assert (type(again), str(again), vars(again)) == (type(error), str(error), vars(error))


@pytest.mark.parametrize(
    ("visible", "count"), [(None, 4), ("", 0), ("-1", 0), ("2, 0", 2), ("0,7,1", 1), ("GPU-8932f937,GPU-1c", 2)]
)
def test_only_visible_gpus_count(monkeypatch, visible, count):
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 4}')
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert check_fits(None, [])["GPU"] == count
