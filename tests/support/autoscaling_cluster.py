"""A cluster with Ray's autoscaler, whose nodes are local processes."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
import ray.util
from ray.autoscaler._private.fake_multi_node import node_provider as machines
from ray.cluster_utils import Cluster

from ripieno.cluster.launchers import GPU_TYPE
from ripieno.cluster.launchers.ray_private_api import ACCELERATOR_PREFIX
from tests.support.ports import free_port
from tests.support.ray_cluster import HEAD, NODE

ENVIRONMENT = {"RAY_FAKE_CLUSTER": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1"}
NEWER = {"RAY_enable_autoscaler_v2": "1", "RAY_CLOUD_INSTANCE_ID": machines.FAKE_HEAD_NODE_ID}


@contextmanager
def autoscaling_cluster(types: Sequence[str], folder: Path, *, newer: bool) -> Iterator[str]:
    """Yield the address of an empty cluster that adds and removes nodes with these GPU types on demand.

    With `newer`, it uses Ray's autoscaler v2, as KubeRay does.
    """
    port, config = free_port(), folder / "autoscaler.json"
    address = f"{ray.util.get_node_ip_address()}:{port}"
    config.write_text(json.dumps(_config(types, address)))
    head = {**NODE, **HEAD, "num_cpus": 0, "gcs_server_port": port, "no_monitor": False}
    own_id = {"RAY_OVERRIDE_NODE_ID_FOR_TESTING": machines.FAKE_HEAD_NODE_ID}
    with pytest.MonkeyPatch.context() as environment:
        for name, value in {**ENVIRONMENT, **(NEWER if newer else {})}.items():
            environment.setenv(name, value)
        cluster = Cluster()
        cluster.add_node(**head, autoscaling_config=str(config), env_vars=own_id)
    try:
        yield address
    finally:
        monitor = psutil.Process(cluster.head_node.all_processes["monitor"][0].process.pid)
        for process in [monitor, *monitor.children(recursive=True)]:  # includes any node that it started
            with suppress(psutil.NoSuchProcess):
                process.kill()
        cluster.shutdown()


def _config(types: Sequence[str], address: str) -> object:
    nodes = {
        type_: {
            "resources": {
                "CPU": 1,
                "GPU": 1,
                f"{ACCELERATOR_PREFIX}{type_}": 1,
                "object_store_memory": NODE["object_store_memory"],
            },
            "labels": {GPU_TYPE: type_, "zone": "a"},
            "node_config": {},
            "min_workers": 0,
            "max_workers": 1,
        }
        for type_ in types
    }
    return {
        "cluster_name": "growing",
        "provider": {
            "type": "external",
            "module": f"{machines.__name__}.{machines.FakeMultiNodeProvider.__name__}",
            "gcs_address": address,
            "head_node_id": machines.FAKE_HEAD_NODE_ID,
            "use_node_id_as_ip": True,
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
        },
        "max_workers": 1,
        "head_node_type": machines.FAKE_HEAD_NODE_TYPE,
        "available_node_types": {
            machines.FAKE_HEAD_NODE_TYPE: {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
            **nodes,
        },
        "idle_timeout_minutes": 0.02,
        "upscaling_speed": 1.0,
        **{name: {} for name in ("auth", "docker", "file_mounts")},
        **{f"{name}_commands": [] for name in ("initialization", "setup", "head_setup", "worker_setup")},
        **{f"{name}_start_ray_commands": [] for name in ("head", "worker")},
        **{name: [] for name in ("cluster_synced_files", "rsync_exclude", "rsync_filter")},
        "file_mounts_sync_continuously": False,
    }
