"""The RPCs that manage users, the team's policy, nodes and maintenance."""
# ruff: noqa: N802 (gRPC method names)

from __future__ import annotations

import time
from typing import cast, get_args

from msgspec import structs

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.controller.admin_settings import (
    Maintenance,
    TeamPolicy,
    load_setting,
    parse_policy,
    save_setting,
)
from ripieno.orchestrator.controller.auth import Caller, Role
from ripieno.orchestrator.controller.node_table import load_nodes, save_order
from ripieno.orchestrator.controller.rpc_authorization import MAX_SHOWN_CHARS, GuardedService, require_role
from ripieno.orchestrator.controller.run_deletion import DAY_S, delete_runs
from ripieno.orchestrator.controller.scheduling.node_health import Order, OrderMode
from ripieno.orchestrator.controller.usage_and_quotas import IDLE_GPU, LOST, Consumer, count_held, sum_usage_h
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.protos import controller_pb2 as pb

MAX_NAME_CHARS = 200
MAX_DAYS = 36_500
MAX_AUDIT_ENTRIES = 10_000
MAX_DELETED = 1000


def _describe_admission(request: pb.AdmitRequest) -> str:
    if not request.role:
        return "revoke access"
    projects = f" for {', '.join(request.projects)}" if request.projects else ""
    expiry = f", expires in {request.expires_days:g} days" if request.HasField("expires_days") else ""
    return f"grant {request.role}{projects}{expiry}"


def _describe_policy(request: pb.Policy) -> str:
    try:
        return f"set policy {parse_policy(request.json).dump(with_urls=False)}"
    except Refused:
        return "set policy"


class AdminService(GuardedService):
    """The RPC handlers for administration."""

    @require_role(Role.OPERATE, action=_describe_admission)
    def Admit(self, request: pb.AdmitRequest, _: Caller) -> pb.AdmitResponse:
        if not request.role:
            if not self.users.dismiss(request.user):
                raise Refused(f"there is no user {request.user[:MAX_NAME_CHARS]!r}; see `ripieno controller users`")
            return pb.AdmitResponse()
        if not request.user or request.role.upper() not in Role.__members__:
            roles = ", ".join(role.name.lower() for role in Role)
            raise Refused(
                f"a user name and a role ({roles}) are required; "
                f"got role {sanitize_text(request.role, MAX_SHOWN_CHARS)!r}"
            )
        for name in (request.user, *request.projects):
            if len(name) > MAX_NAME_CHARS or not name.isprintable():
                raise Refused(
                    f"{name[:MAX_NAME_CHARS]!r} is not a valid user or project name; use up to {MAX_NAME_CHARS} "
                    "printable characters"
                )
        expires_s = 0.0
        if request.HasField("expires_days"):
            _require_days(request.expires_days, "the time until access expires")
            expires_s = time.time() + request.expires_days * DAY_S
        token = self.users.admit(request.user, Role[request.role.upper()], request.projects, expires_s)
        return pb.AdmitResponse(token=token)

    @require_role(Role.OPERATE, audited=False, action=lambda _: "list users")
    def ListUsers(self, _: pb.ListUsersRequest, __: Caller) -> pb.ListUsersResponse:
        return pb.ListUsersResponse(
            users=[
                pb.User(user=user.user, role=user.role.name.lower(), projects=user.projects, expires_s=user.expires_s)
                for user in self.users.list_users()
            ]
        )

    @require_role(Role.OPERATE, audited=False, action=lambda _: "read audit log")
    def ReadAudit(self, request: pb.AuditRequest, _: Caller) -> pb.AuditResponse:
        entries = self.users.read_audit(min(request.last, MAX_AUDIT_ENTRIES), request.name)
        return pb.AuditResponse(entries=[pb.AuditEntry(**structs.asdict(entry)) for entry in entries])

    @require_role(Role.VIEW, audited=False, action=lambda _: "read usage")
    def GetUsage(self, request: pb.UsageRequest, _: Caller) -> pb.UsageResponse:
        _require_days(request.days, "the period")
        now_s, allocated = time.time(), self._queue.list_allocated()
        hours = sum_usage_h(self._queue, allocated, now_s - request.days * DAY_S, now_s)
        in_use, rows = count_held(allocated), []
        for user, account in sorted({consumer[:2] for consumer in hours}):
            cpu, gpu = Consumer(user, account, "CPU"), Consumer(user, account, "GPU")
            row = pb.UsageRow(user=user, project="" if account == user else account, cpus=in_use[cpu], gpus=in_use[gpu])
            row.cpu_hours, row.gpu_hours = hours.get(cpu, 0.0), hours.get(gpu, 0.0)
            row.idle_gpu_hours = min(row.gpu_hours, hours.get(Consumer(user, account, IDLE_GPU), 0.0))
            row.lost_gpu_hours = min(row.gpu_hours, hours.get(Consumer(user, account, LOST["GPU"]), 0.0))
            row.lost_cpu_hours = min(row.cpu_hours, hours.get(Consumer(user, account, LOST["CPU"]), 0.0))
            rows.append(row)
        return pb.UsageResponse(rows=rows)

    @require_role(Role.VIEW, audited=False, action=lambda _: "read policy")
    def GetPolicy(self, _: pb.GetPolicyRequest, caller: Caller) -> pb.Policy:
        return pb.Policy(json=load_setting(self._queue, TeamPolicy).dump(with_urls=caller.role is Role.OPERATE))

    @require_role(Role.OPERATE, action=_describe_policy)
    def SetPolicy(self, request: pb.Policy, _: Caller) -> pb.Policy:
        save_setting(self._queue, parse_policy(request.json))
        self._heartbeats.reconcile_requested.set()
        return request

    @require_role(Role.OPERATE, action=lambda request: f"{request.mode or 'release'} {request.reason}".strip())
    def SetMaintenance(self, request: pb.Maintenance, _: Caller) -> pb.Maintenance:
        if request.mode not in ("", "hold", "drain"):
            raise Refused(f"unknown maintenance mode {request.mode[:MAX_NAME_CHARS]!r}; use hold, drain or none")
        reason = sanitize_text(" ".join(request.reason.split()), MAX_NAME_CHARS)
        save_setting(self._queue, Maintenance.model_validate({"mode": request.mode, "reason": reason}))
        self._heartbeats.reconcile_requested.set()
        return request

    @require_role(Role.OPERATE, action=lambda request: " ".join([request.mode, *request.nodes, request.reason]).strip())
    def OrderNodes(self, request: pb.NodeOrder, caller: Caller) -> pb.NodeOrder:
        if not request.mode or request.mode not in get_args(OrderMode):
            raise Refused(f"unknown order {request.mode[:MAX_NAME_CHARS]!r}; use cordon, drain, release or force")
        known = load_nodes(self._queue)
        if unknown := [name for name in request.nodes if name not in known]:
            raise Refused(
                f"there is no node {unknown[0][:MAX_NAME_CHARS]!r}, so no node was changed; "
                "`ripieno controller nodes` lists their names"
            )
        reason = sanitize_text(" ".join(request.reason.split()), MAX_NAME_CHARS)
        save_order(
            self._queue, [*request.nodes], Order(cast(OrderMode, request.mode), reason, caller.user, time.time())
        )
        self._heartbeats.reconcile_requested.set()
        return request

    @require_role(Role.SUBMIT, audited=False, action=lambda _: "delete")
    def Delete(self, request: pb.DeleteRequest, caller: Caller) -> pb.DeleteResponse:
        names, kept = [*dict.fromkeys(request.runs)], dict[str, str]()
        if len(names) > MAX_DELETED:
            raise Refused(f"at most {MAX_DELETED:,} runs can be deleted in one request, got {len(names):,}")
        if request.without_mlflow and caller.role < Role.OPERATE:
            raise Refused("only an operator may use --without-mlflow; omit it, or ask an operator")
        for name in names if caller.role < Role.OPERATE else ():
            try:
                self._require_owner(self._get_entry(name), caller)
            except Refused as refusal:
                kept[name] = str(refusal)
        if deletable := [name for name in names if name not in kept]:
            kept |= delete_runs(self._queue, deletable, check_registry=not request.without_mlflow)
        action = "delete without checking MLflow" if request.without_mlflow else "delete"
        for name in names:
            self.users.audit_action(caller.user, action, name, kept.get(name, ""))
        return pb.DeleteResponse(kept={name: sanitize_text(why) for name, why in kept.items()})


def _require_days(days: float, subject: str) -> None:
    if not 0 < days <= MAX_DAYS:
        raise Refused(f"{subject} must be more than 0 and at most {MAX_DAYS:,} days, got {days:g}")
