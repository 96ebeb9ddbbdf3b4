"""A single-node Ray instance without the dashboard, the autoscaler and, by default, the runtime environment agent.

Those cost 6 CPU-seconds and the raylet waits for most of them. Without them Ray starts four times faster.
This relies on Ray's internals; if they differ, `ray_connection` falls back to plain `ray.init`.
"""

from __future__ import annotations

import socket
import sys
import weakref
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

AGENT_CONFIG = {"agent_register_timeout_ms": 2**31 - 1}
"""Lets a task with a runtime environment wait for a slow agent. The raylet still exits if the agent does."""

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
        ports = dict.fromkeys(ABSENT, -1) | self.prepare_runtime_environments()
        for name, port in (
            ports.items() if hasattr(_core, "persist_port") else ()
        ):  # an older raylet does not wait for them
            _core.persist_port(self._session_dir, self._node_id, getattr(_core, f"{name}_PORT_NAME"), port)
        idle = patch.object(services, "_build_python_executable_command_memory_profileable", self.make_agent_command)
        with idle, patch.object(utils, "get_dashboard_dependency_error", lambda: NO_WEB_SERVER):
            super().start_raylet(*args, **kwargs)

    def prepare_runtime_environments(self) -> dict[str, int]:
        """Do without them. Return the ports of the agents that run."""
        self._ray_params.setup_worker_path = str(Path(__file__).with_name("ray_worker_setup.py"))
        return {}

    def make_agent_command(self, component: str, *_: Any, **__: Any) -> list[str]:
        """Return the words before an agent's script."""
        return IDLE


class TaskNode(BareNode):
    """A node for users' Ray tasks. It has the runtime environment agent, but does not wait for it.

    A raylet aborts unless its agents report their ports within 15 s, which they miss on a busy machine.
    """

    def prepare_runtime_environments(self) -> dict[str, int]:
        if self._ray_params.runtime_env_agent_port:  # an older Ray has chosen it
            return {}
        self._port_holder = socket.socket()  # it never listens, so the agent can bind the port too
        weakref.finalize(self, self._port_holder.close)
        self._port_holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._port_holder.bind((self.node_ip_address, 0))
        _, port = self._port_holder.getsockname()
        self._ray_params.runtime_env_agent_port = port
        return {"RUNTIME_ENV_AGENT": port}

    def make_agent_command(self, component: str, *_: Any, **__: Any) -> list[str]:
        return [sys.executable, "-u"] if component == ray_constants.PROCESS_TYPE_RUNTIME_ENV_AGENT else IDLE


@contextmanager
def bare_nodes(*, runs_user_tasks: bool = False) -> Iterator[None]:
    """Make `ray.init` start a `BareNode` or a `TaskNode` inside this context."""
    with patch.object(node, "Node", TaskNode if runs_user_tasks else BareNode):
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
