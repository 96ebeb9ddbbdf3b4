"""A single-node Ray instance without the dashboard, autoscaler and runtime environment agent.

Those cost 6 CPU-seconds and the raylet waits for most of them. Without them Ray starts four times faster.
This relies on Ray's internals; if they differ, `ray_connection` falls back to plain `ray.init`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import ray
from ray._private import node, ray_constants, services, utils
from ray._private.grpc_utils import init_grpc_channel
from ray.core.generated import common_pb2, node_manager_pb2, node_manager_pb2_grpc

from ripieno.cluster.launchers.ray_queries import REQUEST_TIMEOUT_S

_core: Any = ray._raylet
ABSENT = ("METRICS_AGENT", "METRICS_EXPORT", "DASHBOARD_AGENT_LISTEN", "RUNTIME_ENV_AGENT")
"""Ports that the raylet expects its agents to report. They are set to -1, as in a minimal Ray installation."""

IDLE_WORKER_S = 600
"""Time for which a prestarted worker process waits for an actor."""

CONFIG = {"prestart_worker_first_driver": False}
"""Disables Ray's own prestart, during which `ray.init` holds the GIL and blocks all threads."""

NO_WEB_SERVER = ImportError("no agent needs a web server")
"""Stands in for Ray's check for dashboard dependencies, which spends half a second importing a web server."""

IDLE = ["sh", "-c", "exec cat"]
"""Placeholder for an agent, since the raylet exits when an agent does. It exits when the raylet closes its stdin."""


class BareNode(node.Node):  # type: ignore[misc]  # Ray has no types
    """A Ray node with only the GCS server and the raylet."""

    def start_monitor(self) -> None:
        """Skip the autoscaler."""

    def start_log_monitor(self) -> None:
        """Skip forwarding of actor logs."""

    def start_api_server(self, **_: Any) -> None:
        """Skip the dashboard."""

    def start_raylet(self, *args: Any, **kwargs: Any) -> None:
        """Start the raylet without its agents."""
        self._ray_params.setup_worker_path = str(Path(__file__).with_name("ray_worker_setup.py"))
        for name in ABSENT if hasattr(_core, "persist_port") else ():  # an older raylet does not wait for them
            _core.persist_port(self._session_dir, self._node_id, getattr(_core, f"{name}_PORT_NAME"), -1)
        idle = patch.object(services, "_build_python_executable_command_memory_profileable", lambda *_, **__: IDLE)
        with idle, patch.object(utils, "get_dashboard_dependency_error", lambda: NO_WEB_SERVER):
            super().start_raylet(*args, **kwargs)


@contextmanager
def bare_nodes() -> Iterator[None]:
    """Make `ray.init` start a `BareNode` inside this context."""
    with patch.object(node, "Node", BareNode):
        yield


def prestart_actors(count: int) -> None:
    """Prestart worker processes for `count` actors on the driver's node.

    If the node is too busy, they start on demand. Propagates Ray's errors.

    Cost: 0.1 to 0.4 s.
    """
    node, driver = ray._private.worker._global_node, ray.get_runtime_context()
    request = node_manager_pb2.PrestartWorkersRequest(
        language=common_pb2.PYTHON,
        num_workers=count,
        job_id=bytes.fromhex(driver.get_job_id()),
        keep_alive_duration_secs=IDLE_WORKER_S,
    )
    address = f"{node.node_ip_address}:{node.node_manager_port}"
    with init_grpc_channel(address, ray_constants.GLOBAL_GRPC_OPTIONS) as channel:
        node_manager_pb2_grpc.NodeManagerServiceStub(channel).PrestartWorkers(request, timeout=REQUEST_TIMEOUT_S)
    ray.put(None)  # the first put imports the serializers
