"""NCCL's variables travel from the user's shell to the nodes of a cluster."""

import pytest

from ripieno import run
from tests.support.ray_cluster import start_ray_cluster

pytestmark = pytest.mark.integration


@pytest.mark.soak
def test_nccl_variables_reach_the_nodes_that_do_not_set_them(tmp_path, monkeypatch):
    monkeypatch.setenv("NCCL_IB_HCA", "node")
    with start_ray_cluster(cpus=2) as cluster:
        for name in ("NCCL_IB_HCA", "NCCL_DEBUG", "TORCH_NCCL_NAN_CHECK", "UNRELATED"):
            monkeypatch.setenv(name, "shell")
        script = f"echo $NCCL_IB_HCA $NCCL_DEBUG $TORCH_NCCL_NAN_CHECK $UNRELATED >{tmp_path}/seen"
        spec = {"command": {"args": ["sh", "-c", script]}, "state": str(tmp_path), "tracking": {"enabled": False}}
        run(spec, ray_address=cluster.address)
    assert (tmp_path / "seen").read_text().split() == ["node", "shell", "shell"]
