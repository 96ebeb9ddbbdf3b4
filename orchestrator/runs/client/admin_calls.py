"""The client's calls for usage, users, policy, nodes, maintenance and deletion."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

from ripieno.orchestrator.runs.client.grpc_connection import Connection
from ripieno.protos import controller_pb2 as pb


class Usage(msgspec.Struct, frozen=True):
    """One user's resource usage for one project.

    Attributes:
        user: The submitter.
        project: The project that was charged, or "".
        cpu_hours: Hours of runs without GPUs.
        gpu_hours: Hours of runs with GPUs.
        cpus: CPUs that runs without GPUs hold now.
        gpus: GPUs held now.
        idle_gpu_hours: The part of `gpu_hours` in which the GPUs were measured to be idle.
        lost_gpu_hours: The part of `gpu_hours` that preemptions and other stops have lost.
        lost_cpu_hours: The same for `cpu_hours`.
    """

    user: str
    project: str
    cpu_hours: float
    gpu_hours: float
    cpus: int
    gpus: int
    idle_gpu_hours: float = 0.0
    lost_gpu_hours: float = 0.0
    lost_cpu_hours: float = 0.0


class User(msgspec.Struct, frozen=True):
    """A user who was given an access file.

    Attributes:
        user: The user's name.
        role: "view", "submit" or "operate".
        projects: Projects that the user may submit for.
        expires_s: Unix time at which the access ends, or 0 for never.
    """

    user: str
    role: str
    projects: Sequence[str]
    expires_s: float


class AuditEntry(msgspec.Struct, frozen=True):
    """An entry of the controller's audit log.

    Attributes:
        at_s: Unix time of the action.
        user: The user who acted.
        action: What the user did.
        about: The run or user that the action concerned.
        refused: The error if the action was refused, or "".
    """

    at_s: float
    user: str
    action: str
    about: str
    refused: str


class NodeHolder(msgspec.Struct, frozen=True):
    """One run's reserved resources on a node.

    Attributes:
        run: The run's name, or "" for all other Ray jobs.
        user: The submitter.
        cpus: Reserved CPUs.
        gpus: Reserved GPUs.
        memory_gb: Reserved host memory.
    """

    run: str
    user: str
    cpus: float
    gpus: float
    memory_gb: float


class NodeFault(msgspec.Struct, frozen=True):
    """A failure on a node.

    Attributes:
        at_s: Unix time of the failure.
        kind: "hardware", "device" for a GPU error that code can cause too, "error" for any other failed command, or
            "start" for workers that did not start.
        run: The run that failed.
        gpus: The GPUs that it used, such as "0,1".
        message: The error.
        verdict: "open", "dismissed" if the node is not at fault, or "served" once it was released or has started
            the run after all. Release 0.4.0 also stored "confirmed".
    """

    at_s: float
    kind: str
    run: str
    gpus: str
    message: str
    verdict: str


class Node(msgspec.Struct, frozen=True):
    """A node of the controller's cluster.

    Attributes:
        name: The node's name.
        address: Its IP address.
        state: "ready", "suspect", "cordoned", "draining", "checking" or "absent".
        reason: The reason for that state, or "".
        cpus: All its CPUs.
        gpus: All its GPUs.
        gpu_type: Such as "H100", or "".
        memory_gb: The host memory that Ray can reserve.
        speed: Its measured speed, where 1 is typical, or None.
        holders: Who has reserved its resources.
        faults: Its latest faults, oldest first.
    """

    name: str
    address: str
    state: str
    reason: str
    cpus: float
    gpus: float
    gpu_type: str
    memory_gb: float
    speed: float | None
    holders: Sequence[NodeHolder]
    faults: Sequence[NodeFault]


class AdminCalls(Connection):
    """Methods of `Client`."""

    def usage(self, days: float = 30.0) -> Sequence[Usage]:
        """Get resource usage.

        Args:
            days: Length of the period, which ends now.

        Returns:
            One row for each user and project.
        """
        return _convert(self._call_with_failover("GetUsage", pb.UsageRequest(days=days)).rows, Usage)

    def users(self) -> Sequence[User]:
        """List the users. Needs the role `operate`.

        Returns:
            The users by name, including those whose access has expired.
        """
        return _convert(self._call_with_failover("ListUsers", pb.ListUsersRequest()).users, User)

    def audit(self, last: int = 50, *, name: str = "") -> Sequence[AuditEntry]:
        """Read the audit log. Needs the role `operate`.

        Args:
            last: Number of entries, at most 10,000.
            name: Only entries by this user, or about this user or run.

        Returns:
            The newest entries, oldest first.
        """
        return _convert(
            self._call_with_failover("ReadAudit", pb.AuditRequest(last=last, name=name)).entries, AuditEntry
        )

    def policy(self) -> dict[str, Any]:
        """Get the team's policy.

        Returns:
            The policy as it was set. Only operators see the URLs of webhooks.
        """
        policy: dict[str, Any] = json.loads(self._call_with_failover("GetPolicy", pb.GetPolicyRequest()).json)
        return policy

    def set_policy(self, policy: Mapping[str, Any]) -> None:
        """Replace the team's policy. Needs the role `operate`.

        Args:
            policy: The content of a policy file.
        """
        self._call_with_failover("SetPolicy", pb.Policy(json=json.dumps(policy, default=str)))

    def set_maintenance(self, mode: Literal["hold", "drain", ""], reason: str = "") -> None:
        """Begin or end maintenance. Needs the role `operate`.

        Args:
            mode: "hold" starts no runs, "drain" also stops and requeues the running ones, and "" ends maintenance.
            reason: Shown to users whose runs wait.
        """
        self._call_with_failover("SetMaintenance", pb.Maintenance(mode=mode, reason=reason))

    def nodes(self) -> Sequence[Node]:
        """List the nodes.

        Returns:
            The nodes by name, including those that have left the cluster recently.
        """
        return [*map(_convert_node, self._call_with_failover("GetOverview", pb.OverviewRequest()).nodes)]

    def cordon_nodes(self, *names: str, reason: str = "", drain: bool = False) -> None:
        """Give nodes no new work until they are released. Needs the role `operate`.

        Args:
            names: The nodes' names.
            reason: Shown with the nodes' state.
            drain: Also move their runs to other nodes, or back to the queue. This call does not wait for that.
        """
        order = pb.NodeOrder(nodes=names, mode="drain" if drain else "cordon", reason=reason)
        self._call_with_failover("OrderNodes", order)

    def release_nodes(self, *names: str, check: bool = True) -> None:
        """Return nodes to service, whoever cordoned them. Needs the role `operate`.

        Args:
            names: The nodes' names.
            check: Each node must first pass the controller's `--node-check`. This call does not wait for that.
        """
        self._call_with_failover("OrderNodes", pb.NodeOrder(nodes=names, mode="release" if check else "force"))

    def delete(self, *names: str, check_registry: bool = True) -> Mapping[str, str]:
        """Delete finished runs, except those that a live run or a registered model needs.

        Args:
            names: The runs' full names.
            check_registry: Ask MLflow for registered models, and keep the runs if it does not answer.

        Returns:
            The reason for each run that was not deleted.
        """
        request = pb.DeleteRequest(runs=names, without_mlflow=not check_registry)
        return dict(self._call_with_failover("Delete", request).kept)


def _convert_node(node: pb.Node) -> Node:
    return msgspec.structs.replace(
        _convert([node], Node)[0],
        speed=node.speed if node.HasField("speed") else None,
        holders=_convert(node.holders, NodeHolder),
        faults=_convert(node.faults, NodeFault),
    )


def _convert[Record: msgspec.Struct](messages: Sequence[Any], kind: type[Record]) -> list[Record]:
    """Copy protobuf messages into records with the same fields."""
    rows = ([getattr(message, name) for name in kind.__struct_fields__] for message in messages)
    return [kind(*(value if isinstance(value, str | int | float) else [*value] for value in row)) for row in rows]
