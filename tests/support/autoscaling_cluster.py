"""A cluster with Ray's real autoscaler, whose nodes are local processes. Its GPUs are only scheduling tokens."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno.cluster.launchers import GPU_TYPE
from ripieno.cluster.launchers.ray_reservations_and_actors import ACCELERATOR_PREFIX
from ripieno.cluster.subprocess_supervision import SupervisedCommand
from tests.support.ports import free_port
from tests.support.ray_environment import make_ray_home, ray_environment
from tests.support.remote_worker import wait_until

HEAD_ID, HEAD_TYPE = "f" * 51 + "0" * 5, "ray.head.default"
OBJECT_STORE_BYTES = 100 << 20
PATIENCE_S = 240.0


def node_type(cpus, gpus=0, gpu_type="", *, count=1, **labels):
    """Describe a node group that has between 0 and `count` nodes."""
    resources = {"CPU": cpus, "GPU": gpus, f"{ACCELERATOR_PREFIX}{gpu_type}": int(bool(gpu_type))}
    return {
        "resources": {name: n for name, n in resources.items() if n} | {"object_store_memory": OBJECT_STORE_BYTES},
        "labels": labels | ({GPU_TYPE: gpu_type} if gpu_type else {}),
        "node_config": {},
        "min_workers": 0,
        "max_workers": count,
    }


class AutoscalingCluster:
    """A head at `address`. `environment` has the variables for its users, and `folder` is its disk."""

    def __init__(self, ray, folder, address, jobs_url, environment):
        self.ray, self.folder, self.address, self.jobs_url, self.environment = (
            ray,
            folder,
            address,
            jobs_url,
            environment,
        )

    def read_state(self):
        from ripieno.cluster.launchers.ray_private_api import autoscaler_pb2, autoscaler_pb2_grpc, open_head_channel

        with open_head_channel(self.address) as channel:
            service = autoscaler_pb2_grpc.AutoscalerStateServiceStub(channel)
            return service.GetClusterResourceState(
                autoscaler_pb2.GetClusterResourceStateRequest()
            ).cluster_resource_state

    def list_workers(self, *, ever=False):
        """Return the CPUs of each worker node by ID: of the live ones, or of all that were ever started."""
        from ripieno.cluster.launchers.ray_private_api import gcs_service_pb2, gcs_service_pb2_grpc, open_head_channel

        with open_head_channel(self.address) as channel:
            service = gcs_service_pb2_grpc.NodeInfoGcsServiceStub(channel)
            nodes = service.GetAllNodeInfo(gcs_service_pb2.GetAllNodeInfoRequest()).node_info_list
        wanted = (node for node in nodes if node.node_id.hex() != HEAD_ID and (ever or node.state == node.ALIVE))
        return {node.node_id.hex(): node.resources_total["CPU"] for node in wanted}

    def drain(self, node):
        """Give a node a spot notice."""
        notice = "--reason DRAIN_NODE_REASON_PREEMPTION --reason-message spot --deadline-remaining-seconds 120"
        words = [self.ray, "drain-node", "--node-id", node, *notice.split()]
        subprocess.run(words, env=os.environ | self.environment, check=True)


@contextmanager
def autoscaling_cluster(types, *, newer=True, idle_s=10.0, jobs=False, programs=None, environment=None):
    """Yield a cluster that has only a head without CPUs. Exiting kills all its processes and deletes its disk.

    Args:
        types: Results of `node_type` by name.
        newer: Use autoscaler v2, as KubeRay does.
        jobs: Start the Jobs API, and the agents that runtime environments need.
        programs: The `bin` folder of the cluster's Python environment. Default: this one.
        environment: Variables of the nodes.
    """
    ray, port, dashboard = str(Path(programs or Path(sys.executable).parent, "ray")), free_port(), free_port()
    with TemporaryDirectory(dir="/tmp", prefix="ray-", ignore_cleanup_errors=True) as name:  # short, for sockets
        folder, address, lines = Path(name), f"127.0.0.1:{port}", []
        (folder / "cluster.json").write_text(json.dumps(_describe_cluster(types, address, idle_s, jobs)))
        (folder / "code").mkdir()
        shutil.copy(Path(__file__).with_name("local_node_providers.py"), folder / "code")
        shared = {"RAY_AUTH_MODE": "disabled", "RAY_USAGE_STATS_ENABLED": "0"}
        variables = {
            **{key: value for key, value in os.environ.items() if key != "RAY_ADDRESS"},
            **shared,
            **make_ray_home(folder),
            "PATH": f"{Path(ray).parent}:{os.environ['PATH']}",
            "RAY_FAKE_CLUSTER": "1",
            "RAY_OVERRIDE_NODE_ID_FOR_TESTING": HEAD_ID,
            "RAY_CLOUD_INSTANCE_ID": HEAD_ID,
            "RAY_NODE_TYPE_NAME": HEAD_TYPE,
            "RAY_enable_autoscaler_v2": str(int(newer)),
            "RAY_enable_worker_prestart": "0",
            "RAY_prestart_worker_first_driver": "0",
            "RAY_enable_metrics_collection": "0",
            "AUTOSCALER_UPDATE_INTERVAL_S": "1",
            "PYTHONUNBUFFERED": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, [f"{folder}/code", os.environ.get("PYTHONPATH")])),
            **(environment or {}),
        }
        options = (
            f"--head --block --port={port} --num-cpus=0 --temp-dir={folder}/r "
            f"--object-store-memory={OBJECT_STORE_BYTES} --include-dashboard={jobs} --dashboard-port={dashboard} "
            f"--dashboard-agent-listen-port={free_port()} --ray-client-server-port={free_port()} --disable-usage-stats "
            f"--autoscaling-config={folder}/cluster.json --min-worker-port=0 --max-worker-port=0"
        )
        words = [ray, "start", *options.split()]
        with SupervisedCommand(words, env=variables, cwd=folder, on_line=lambda _, line: lines.append(line)) as head:
            wait_until(lambda: head.wait(0.2) or any("--block" in line for line in lines), PATIENCE_S)
            assert head.wait(0) is None, "\n".join(lines)
            jobs_url = f"http://127.0.0.1:{dashboard}"
            with ray_environment(**shared):
                yield AutoscalingCluster(ray, folder, address, jobs_url, shared | {"RAY_ADDRESS": address})


def _describe_cluster(types, address, idle_s, jobs):
    return {
        "cluster_name": "growing",
        "provider": {
            "type": "external",
            "module": "local_node_providers." + ("SeparateNodes" if jobs else "BareNodes"),
            "gcs_address": address,
            "head_node_id": HEAD_ID,
            "launch_multiple": True,
            "use_node_id_as_ip": True,
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
        },
        "max_workers": sum(each["max_workers"] for each in types.values()),
        "head_node_type": HEAD_TYPE,
        "available_node_types": {HEAD_TYPE: {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0}, **types},
        "idle_timeout_minutes": idle_s / 60,
        "upscaling_speed": 1.0,
        **{name: {} for name in ("auth", "docker", "file_mounts")},
        **{f"{name}_commands": [] for name in ("initialization", "setup", "head_setup", "worker_setup")},
        **{f"{name}_start_ray_commands": [] for name in ("head", "worker")},
        **{name: [] for name in ("cluster_synced_files", "rsync_exclude", "rsync_filter")},
        "file_mounts_sync_continuously": False,
    }
