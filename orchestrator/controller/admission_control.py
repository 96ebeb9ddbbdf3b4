"""Admission control: runs that could never start are rejected at submission, with a suggested fix."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ripieno.orchestrator.client.errors import Refused
from ripieno.orchestrator.controller.account_limits import Limits, explain_excess
from ripieno.orchestrator.controller.autoscaling import get_max_capacity
from ripieno.orchestrator.controller.node_pools import (
    describe_pool,
    get_largest_pool_size,
    get_resource_kind,
    match_pools,
)
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.spec.shared_sections import Schedule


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
        max_capacity = get_max_capacity(self.capacity, self.grows_to)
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
                on_one = needed.each / needed.hosts
                if not why and on_one > (get_largest_pool_size(needed.kind, self.largest_node) or largest):
                    why = (
                        f"the run needs {on_one:g} {describe_pool(needed.kind)} on one node, but no node has that "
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
