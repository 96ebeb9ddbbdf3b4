"""Variants of Ray's provider whose nodes are local processes. The autoscaler imports a copy of this file."""

from functools import partial
from secrets import token_hex
from unittest.mock import patch

import ray
from ray.autoscaler._private.fake_multi_node.node_provider import FakeMultiNodeProvider

from ripieno.cluster.launchers.minimal_ray_node import bare_nodes


class BareNodes(FakeMultiNodeProvider):
    """Nodes without the agents, which take most of their start-up and time out on a busy machine."""

    def create_node_with_resources_and_labels(self, *args, **kwargs):
        with self.lock, bare_nodes():
            return super().create_node_with_resources_and_labels(*args, **kwargs)


class SeparateNodes(FakeMultiNodeProvider):
    """Nodes with their own copies of a job's working directory. Otherwise each new node would delete the head's."""

    def create_node_with_resources_and_labels(self, *args, **kwargs):
        parameters = ray._private.parameter  # noqa: TID251
        with self.lock:
            own = partial(parameters.RayParams, runtime_env_dir_name=token_hex(4), dashboard_agent_listen_port=0)
            with patch.object(parameters, "RayParams", own):
                return super().create_node_with_resources_and_labels(*args, **kwargs)
