"""Runs the project with only Flower's code, by calling one client after another."""

from flwr.app import Context, RecordDict
from flwr.supercore.task_identity import TaskIdentity
from gpu_app import client, server

CONTEXTS = {node: Context(1, node, {"partition-id": node - 10}, RecordDict(), {}) for node in range(10, 18)}


class DirectGrid:
    def get_node_ids(self):
        return [*CONTEXTS]

    def send_and_receive(self, messages, timeout):
        return [client(message, CONTEXTS[message.metadata.dst_node_id]) for message in messages]


TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
server(DirectGrid(), Context(1, 1, {}, RecordDict(), {}))
