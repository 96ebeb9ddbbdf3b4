"""The client's calls for usage, users, policy, maintenance and deletion."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypeVar

import msgspec

from ripieno.orchestrator.client.grpc_connection import Connection
from ripieno.protos import controller_pb2 as pb

Record = TypeVar("Record", bound=msgspec.Struct)


class Usage(msgspec.Struct, frozen=True):
    """One user's resource usage for one project.

    Attributes:
        user: The submitter.
        project: The project that was charged, or "".
        cpu_hours: Hours of runs without GPUs.
        gpu_hours: Hours of runs with GPUs.
        cpus: CPUs that runs without GPUs hold now.
        gpus: GPUs held now.
    """

    user: str
    project: str
    cpu_hours: float
    gpu_hours: float
    cpus: int
    gpus: int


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


def _convert(messages: Sequence[Any], kind: type[Record]) -> list[Record]:
    """Copy protobuf messages into records with the same fields."""
    rows = ([getattr(message, name) for name in kind.__struct_fields__] for message in messages)
    return [kind(*(value if isinstance(value, str | int | float) else [*value] for value in row)) for row in rows]
