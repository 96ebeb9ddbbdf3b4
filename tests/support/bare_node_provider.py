"""Ray's provider of local nodes, without the agents that take most of their start-up and time out on a busy machine."""

from ray.autoscaler._private.fake_multi_node.node_provider import FakeMultiNodeProvider

from ripieno.cluster.launchers.minimal_ray_node import bare_nodes


class BareNodeProvider(FakeMultiNodeProvider):
    def create_node_with_resources_and_labels(self, *args, **kwargs):
        with self.lock, bare_nodes():
            return super().create_node_with_resources_and_labels(*args, **kwargs)
