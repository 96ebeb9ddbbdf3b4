"""Node pools, for arbitrary node labels."""

from __future__ import annotations

from collections.abc import Mapping

from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.launchers import GPU_TYPE, ResourceRequest, matches_labels
from ripieno.orchestrator.controller.node_pools import (
    count_pools,
    describe_pool,
    get_resource_kind,
    make_label_selector,
    make_pool_name,
    match_pools,
)

labels = st.dictionaries(st.sampled_from(["zone", "team"]), st.sampled_from(["a", "b"]))
types = st.sampled_from([{}, {GPU_TYPE: "H100"}, {GPU_TYPE: "A100"}])
nodes = st.builds(
    lambda cpu, gpu, own, type_, name: ResourceRequest(
        cpu, gpu, {"ray.io/node-id": name, **own, **(type_ if gpu else {})}
    ),
    st.integers(1, 9),
    st.integers(0, 8),
    labels,
    types,
    st.text("0123456789abcdef", min_size=1),
)


@given(st.lists(nodes))
def test_each_node_is_in_one_pool_that_its_labels_select(requests: list[ResourceRequest]) -> None:
    capacity = count_pools(requests)
    found = {
        part: [node for node in requests if matches_labels(node.labels, make_label_selector(part, capacity))]
        for part in capacity
    }
    for part, of_it in found.items():
        assert capacity[part] == sum(getattr(node, get_resource_kind(part).lower()) for node in of_it)
    for node in requests:
        for kind in ("CPU", "GPU"):
            assert (
                sum(
                    node in of_it for part, of_it in found.items() if get_resource_kind(part) == kind and capacity[part]
                )
                <= 1
            )


@given(st.lists(nodes), st.sampled_from(["CPU", "GPU"]), labels, types)
def test_a_pool_matches_requests_that_its_nodes_satisfy(
    requests: list[ResourceRequest], kind: str, own: Mapping[str, str], type_: Mapping[str, str]
) -> None:
    wanted = {**own, **(type_ if kind == "GPU" else {})}
    capacity = count_pools(requests)
    matching = sum(capacity[part] for part in match_pools(make_pool_name(kind, wanted), capacity))
    assert matching == sum(getattr(node, kind.lower()) for node in requests if matches_labels(node.labels, wanted))


def test_pools_have_readable_names() -> None:
    assert describe_pool("CPU") == "CPUs"
    assert describe_pool("GPU H100 team=a zone=b") == "H100 GPUs with team=a and zone=b"


@given(st.lists(nodes), st.sampled_from(["kubernetes.io/hostname", "host", "example.com/Node_Name", "instance-id"]))
def test_a_label_that_identifies_a_node_does_not_split_pools(requests: list[ResourceRequest], name: str) -> None:
    pools = count_pools(node._replace(labels={**node.labels, name: f"n{n}"}) for n, node in enumerate(requests))
    assert pools == count_pools(requests)
    assert match_pools(f"GPU {name}=n0 zone=a", pools) == match_pools("GPU zone=a", pools)
