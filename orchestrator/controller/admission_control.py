"""Admission control: a submitted run is rejected, with a fix, if it could never start or would disturb other runs.

Its files must not collide with theirs or with the controller's.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

from ripieno._shared.run_format import FORMAT
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.controller.autoscaling import add_future_pools, get_max_capacity
from ripieno.orchestrator.controller.node_pools import (
    describe_pool,
    get_largest_pool_size,
    get_resource_kind,
    match_pools,
)
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.rpc_authorization import MAX_SHOWN_CHARS
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.usage_and_quotas import Limits, explain_excess
from ripieno.orchestrator.engine.storage.run_folder import (
    RESERVED_NAMES,
    RUN_NAME_PATTERN,
    STAGE_NAME_PATTERN,
    RunFolder,
)
from ripieno.orchestrator.errors import RunExists
from ripieno.orchestrator.records.stored_specs import upgrade_given
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names
from ripieno.orchestrator.spec.shared_sections import Schedule

SPEC_BYTES = 1 << 20
SQLITE = "sqlite:///"
MLFLOW_FILES = ("mlflow.db", "mlartifacts")
"""MLflow's files, which may be in the state folder, as with the Helm chart."""


@dataclass(frozen=True, slots=True)
class AdmissionRules:
    """Admission rules.

    Attributes:
        capacity: CPUs or GPUs by node pool.
        tasks: Modules or packages whose tasks may run; empty allows all.
        counts_cpus: If False, a run may request more CPUs than exist, and gets all of them.
        grows_to: Autoscaling limits; see `get_max_capacity`.
        largest_node: Size of the largest node by pool; empty if unknown.
        memory_gb, node_memory_gb: Memory of each pool and of its largest node; empty if unknown.
    """

    capacity: Mapping[str, int]
    limits: Limits = field(default_factory=Limits)
    tasks: Sequence[str] = ()
    counts_cpus: bool = True
    grows_to: Mapping[str, int] = field(default_factory=dict)
    largest_node: Mapping[str, int] = field(default_factory=dict)
    memory_gb: Mapping[str, float] = field(default_factory=dict)
    node_memory_gb: Mapping[str, float] = field(default_factory=dict)

    def admit_run(self, task: str, resources: RunResources, user: str) -> RunResources:
        """Return the request as it is counted here. Raises Refused if the run is not allowed or could never start."""
        module = task.partition(":")[0]
        if self.tasks and not task:
            raise Refused(
                "this run has no `task`, but this controller allows only runs with a task from: "
                f"{', '.join(self.tasks)}"
            )
        if self.tasks and not any(f"{module}.".startswith(f"{allowed}.") for allowed in self.tasks):
            raise Refused(f"tasks from {module} are not allowed on this controller; allowed: {', '.join(self.tasks)}")
        max_capacity = get_max_capacity(add_future_pools(self.capacity, self.grows_to, [resources.kind]), self.grows_to)
        largest = get_largest_pool_size(resources.kind, max_capacity)
        if (
            largest
            and not self.counts_cpus
            and get_resource_kind(resources.kind) == "CPU"
            and resources.size(resources.least) > largest
        ):
            resources = resources._replace(base=float(largest), each=0.0, most=resources.least)
        why = self.limits.explain_unschedulable(resources, user, largest)
        if largest is None:
            known = [
                describe_pool(part)
                for part in match_pools(get_resource_kind(resources.kind), max_capacity)
                if max_capacity[part]
            ]
            why += f", only {' and '.join(known)}" if known else ""
        for needed in (resources, resources.cpu_request) if self.counts_cpus else (resources,):
            # An empty pool may get nodes later.
            if not why and (largest := get_largest_pool_size(needed.kind, max_capacity)):
                scope = " in one node pool" if len(match_pools(needed.kind, max_capacity)) > 1 else ""
                why = explain_excess(
                    needed, largest, f"the cluster {'can grow to' if self.grows_to else 'has'} {largest}{scope}"
                )
                per_host = needed.each / needed.hosts
                if not why and per_host > (get_largest_pool_size(needed.kind, self.largest_node) or largest):
                    why = (
                        f"the run needs {per_host:g} {describe_pool(needed.kind)} on one node, but no node has that "
                        "many; request fewer per worker or node"
                    )
        if why := why or self._explain_memory_excess(resources):
            raise Refused(why)
        return resources

    def admit_schedule(self, schedule: Schedule, resources: RunResources, user: str, account: str) -> None:
        """Raise Refused if the team's policy does not allow a spec's `schedule`."""
        self.admit_priority(schedule.priority, user)
        allowed, webhooks = self.limits.get(account), self.limits.policy.webhooks
        guarantee = None if schedule.preemptible else allowed.get_guarantee(get_resource_kind(resources.kind))
        if guarantee is not None and (
            why := explain_excess(resources, guarantee, f"{account} is guaranteed {guarantee} without preemption")
        ):
            raise Refused(
                f"{why}. Remove schedule.preemptible: false, or ask an operator to raise "
                f"guaranteed_{get_resource_kind(resources.kind).lower()}s in the team's policy"
            )
        if schedule.max_run_h and allowed.max_run_h and schedule.max_run_h > allowed.max_run_h:
            raise Refused(
                f"schedule.max_run_h is {schedule.max_run_h:g}, but the limit of {account} is {allowed.max_run_h:g} "
                "hours per run; lower it, or ask an operator to raise the limit"
            )
        if unknown := [name for name in schedule.notify if name not in webhooks]:
            raise Refused(
                f"schedule.notify: the team's policy has no webhook named {unknown[0][:200]!r}; it has: "
                f"{', '.join(webhooks) or 'none'}. An operator can add one with `ripieno controller policy`"
            )

    def admit_priority(self, priority: int, user: str) -> None:
        """Raise Refused if the priority is above the user's limit."""
        if (limit := self.limits.get(user).max_priority) is not None and priority > limit:
            raise Refused(
                f"priority {priority} is too high: {user} may use at most {limit}. "
                "Ask an operator to raise max_priority"
            )

    def _explain_memory_excess(self, resources: RunResources) -> str:
        for needed_gb, by_pool, where in (
            (resources.memory_each / resources.hosts, self.node_memory_gb, "on one node, but the largest has"),
            (resources.memory_each * resources.least, self.memory_gb, "at once, but the cluster has"),
        ):
            limit_gb = max((by_pool[part] for part in match_pools(resources.kind, by_pool)), default=0.0)
            if 0 < limit_gb < needed_gb:
                return (
                    f"the run needs {needed_gb:g} GB of memory {where} {limit_gb:.1f} GB; lower "
                    "resources.per_worker.memory_gb"
                )
        return ""


def parse_submitted_spec(text: bytes, state: Path, tracking_uri: str | None) -> tuple[dict[str, Any], Spec]:
    """Return a spec with the controller's defaults, as data and as a model. Raises Refused."""
    if len(text) > SPEC_BYTES:
        raise Refused(
            f"the spec has {len(text):,} bytes; the limit is {SPEC_BYTES:,}; "
            "move large values into files that the task reads"
        )
    try:
        data = {"format": FORMAT, **upgrade_given({**json.loads(text)}), "state": str(state)}
        if tracking_uri is not None:
            data["tracking"] = {"uri": tracking_uri, **data.get("tracking", {})}
        spec = Spec.model_validate(data)
        json.dumps(data, ensure_ascii=False, allow_nan=False).encode()  # reject NaN and invalid Unicode
    except (TypeError, ValueError, RecursionError) as error:
        raise Refused(f"the controller rejected the spec: {sanitize_text(str(error), MAX_SHOWN_CHARS)}") from None
    return data, spec


def require_free_name(run: str, spec: Spec, queue: Queue) -> None:
    """Raise BadInput if the name is invalid or reserved, or if its folder belongs to a run outside the queue."""
    if not RUN_NAME_PATTERN.fullmatch(run):
        raise Refused(f"{run[:200]!r} is not a valid run name; use up to 100 letters, digits, '.', '_' and '-'")
    if run.lower() in (*RESERVED_NAMES, *MLFLOW_FILES):
        raise Refused(f"the run name {run!r} is reserved; choose another name")
    files = RunFolder(queue.state / run)
    if files.journal.exists() and queue.find(run) is None:
        raise RunExists(run, str(files.path))
    if (
        (stage := STAGE_NAME_PATTERN.fullmatch(run))
        and (chain := queue.find(stage["chain"]))
        and chain.spec.get("then")
    ):
        raise Refused(
            f"the run name {run!r} is reserved for a stage of the multi-stage run {chain.run}; choose another name"
        )
    for name in list_stage_names(spec, run) if spec.then else ():
        if queue.find(name) is not None:
            raise Refused(f"{run} would name one of its stages {name}, but that run exists; choose another name")


def require_shared_storage(spec: Spec) -> None:
    """Raise Refused if the spec of an uploaded package would keep its backup or records inside that package."""
    if spec.storage and "://" not in spec.storage and not PurePosixPath(spec.storage).is_absolute():
        raise Refused(
            f"storage: {spec.storage!r} is a relative path, so the backup would end up in the controller's copy of "
            "your code folder. Give an absolute path on the cluster, or a URI such as s3://bucket/runs"
        )
    uri = spec.tracking.uri or ""
    if spec.tracking.enabled and resolve_tracking_uri(uri) != uri:
        raise Refused(
            f"tracking.uri: {uri!r} is a relative path, so the MLflow data would end up in the controller's copy of "
            "your code folder, and be deleted with it. Remove tracking.uri to use the controller's MLflow, or give a "
            "server's URL"
        )


def resolve_tracking_uri(uri: str) -> str:
    """Make a SQLite URI's path absolute, so that it means the same file in every working directory."""
    path = uri.removeprefix(SQLITE)
    return f"{SQLITE}{Path.cwd()}/{path}" if uri.startswith(SQLITE) and not path.startswith(("/", "file:/")) else uri
