"""The reasons for which a run that needs confinement must wait: its user, the cluster, this host or a node."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from functools import cached_property
from typing import NamedTuple, TypeAlias

from ripieno.cluster.confinement.self_test import explain_unconfinable
from ripieno.cluster.launchers.node_check import CheckRequest, NodeReport
from ripieno.orchestrator.controller.admin_settings import Isolation
from ripieno.orchestrator.controller.auth import Role, UserStore
from ripieno.orchestrator.controller.node_check_scheduling import BATCH_NODES, StartChecks
from ripieno.orchestrator.controller.node_table import NodeRecord
from ripieno.orchestrator.controller.run_queue import Entry, Queue, has_allocation
from ripieno.orchestrator.runs.client.run_status import Status

RETRY_S = 30.0
"""Time after which a node without a result, or a cluster without a token, is tried again."""

REMEDY = "An operator can fix that, or list the user under isolation.trusted_users in the policy"
UNTRIED = "it is being tried"

WarmUp: TypeAlias = Callable[[list[str]], object]


class ClusterTrials(NamedTuple):
    """Functions that try a cluster: whether each node can confine, and whether it serves a caller without a token."""

    start: StartChecks
    is_open: Callable[[], bool]


class _Trial(NamedTuple):
    started_s: float
    report: Future[NodeReport]


class ConfinementObstacles:
    """The obstacles as one leader knows them. Nothing is tried until a user could submit such a run.

    Args:
        cluster: None if the controller uses its own machine.
        warm_up: Gets the policy's variables in each pass in which such a run could come, and this host can confine it.

    Attributes:
        unfit_nodes: Why each node that cannot take such a run cannot, by name.
    """

    def __init__(self, queue: Queue, cluster: ClusterTrials | None = None, warm_up: WarmUp | None = None) -> None:
        self._users = UserStore(queue)
        self._cluster = cluster
        self._warm_up = warm_up
        self._policy = Isolation()
        self._trials: dict[str, _Trial] = {}  # by Ray's ID
        self._open_s: float | None = 0.0  # when the cluster was last found without a token; None if it has one
        self.unfit_nodes: Mapping[str, str] = {}

    def is_confined(self, entry: Entry) -> bool:
        return entry.needs_confinement and not self._policy.trusts(entry.user)

    def review(
        self, entries: Iterable[Entry], nodes: Mapping[str, NodeRecord], policy: Isolation, now_s: float
    ) -> dict[str, str]:
        """Try what is due, and return why each waiting run that cannot start anywhere waits."""
        self._policy = policy
        roles = {user.user: user.role for user in self._users.list_users()}
        entries = [entry for entry in entries if entry.needs_confinement]
        waiting = [entry for entry in entries if entry.status is Status.WAITING and not has_allocation(entry)]
        reasons = {}
        may_come = any(role is Role.SUBMIT and not policy.trusts(user) for user, role in roles.items())
        if may_come or any(map(self.is_confined, entries)):
            if why := self._explain_host() or self._explain_cluster(nodes, now_s):
                reasons = {entry.run: f"{why}. {REMEDY}" for entry in waiting if self.is_confined(entry)}
            elif self._warm_up is not None:
                self._warm_up(policy.variables)
        for entry in waiting:
            if entry.user not in roles and not entry.parent:
                reasons[entry.run] = (
                    f"the access of {entry.user} was revoked. An operator can cancel the run, or grant access again"
                )
        return reasons

    def describe_unfit_nodes(self) -> str:
        """Return an addition to the reason of a confined run that waits, or ""."""
        unfit = [(name, why) for name, why in sorted(self.unfit_nodes.items()) if why != UNTRIED]
        if not unfit:
            return ""
        (name, why), more = unfit[0], f" and {len(unfit) - 1} more" if len(unfit) > 1 else ""
        return f"; it cannot be confined on the node {name}{more}, because {why}. {REMEDY}"

    @cached_property
    def _own_problem(self) -> str:
        return explain_unconfinable()

    def _explain_host(self) -> str:
        why = self._own_problem
        return why and f"the run cannot be confined on the controller's host {socket.gethostname()}, because {why}"

    def _explain_cluster(self, nodes: Mapping[str, NodeRecord], now_s: float) -> str:
        if self._cluster is None:
            return ""
        if self._open_s is not None and abs(now_s - self._open_s) >= RETRY_S:
            self._open_s = now_s if self._cluster.is_open() else None
        if self._open_s is not None:
            return "the run cannot be confined, because Ray takes work without a token (see RAY_AUTH_MODE)"
        self._try_nodes(self._cluster.start, nodes, now_s)
        return ""

    def _try_nodes(self, start: StartChecks, nodes: Mapping[str, NodeRecord], now_s: float) -> None:
        ids = {name: record.seen.id for name, record in nodes.items() if record.seen.total.cpu or record.seen.total.gpu}
        trials = self._trials = {id_: self._trials[id_] for id_ in ids.values() if id_ in self._trials}
        if all(trial.report.done() for trial in trials.values()):
            due = [CheckRequest(name, id_) for name, id_ in ids.items() if _is_due(trials.get(id_), now_s)]
            for request, report in zip(due, start(due[:BATCH_NODES]) if due else (), strict=False):
                trials[request.node_id] = _Trial(now_s, report)
        self.unfit_nodes = {name: why for name, id_ in ids.items() if (why := _explain(trials.get(id_)))}


def _is_due(trial: _Trial | None, now_s: float) -> bool:
    return trial is None or (bool(trial.report.result().command.problem) and now_s >= trial.started_s + RETRY_S)


def _explain(trial: _Trial | None) -> str:
    if trial is None or not trial.report.done():
        return UNTRIED
    return "".join(trial.report.result().command)
