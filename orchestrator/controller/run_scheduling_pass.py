"""The controller's reconciliation pass, which decides which runs finish, start, resize or wait."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import NamedTuple

import structlog
from msgspec import structs

from ripieno.cluster.launchers.ray_reservations_and_actors import describe_bundles
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES, DesiredState, Status
from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.admin_settings import Maintenance, TeamPolicy, load_setting
from ripieno.orchestrator.controller.autoscaling import Autoscaling, add_future_pools, get_max_capacity, list_bundles
from ripieno.orchestrator.controller.database import QueueUnusable
from ripieno.orchestrator.controller.engine_processes import Engines
from ripieno.orchestrator.controller.heartbeats import Heartbeats, QueueOrder
from ripieno.orchestrator.controller.memory_requests import FreeMemory, get_reserved_gb, limit_workers_by_memory
from ripieno.orchestrator.controller.node_pools import (
    KINDS,
    get_cpu_pool,
    get_largest_pool_size,
    get_resource_kind,
    match_pools,
)
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.scheduling_log import DecisionLog
from ripieno.orchestrator.controller.scheduling_policy_inputs import (
    FreeCapacity,
    JobFactory,
    assign_to_pools,
    count_allocated,
    has_allocation,
    is_unplaced,
    limit_job,
    list_size_options,
)
from ripieno.orchestrator.controller.usage_and_quotas import (
    MONTH_S,
    NO_LIMITS,
    Limits,
    apply_guarantees,
    build_usage_record,
    sum_usage_h,
)
from ripieno.orchestrator.controller.waiting_reasons import EXACT_POSITIONS, explain_wait
from ripieno.orchestrator.controller.webhooks import build_notifications
from ripieno.orchestrator.replay.run_status import record_queue_status
from ripieno.orchestrator.scheduling import LONG_GPU_S, Gpus, Policy, State, apply_quotas, sort_by_precedence
from ripieno.orchestrator.summary.registration_outcome import NOT_REGISTERED

RESTART_DELAY_S = 5.0
"""Delay before restarting a run whose engine died. It doubles with each consecutive death."""

HEALTHY_S = 600.0
"""Engine lifetime after which the count of consecutive deaths resets."""

REGISTRATIONS_S = 5.0  # between checks of the runs that could not register their model
UNCHECKED_S = 60.0
"""Time after which a started run fails if every check of its engine raises an error."""

STOP_GRACE_S = 1800.0
"""Time after which a stopping engine is killed. It covers the longest `command.grace_s` and a large snapshot."""

CYCLE_S = 60.0
"""Interval at which the policy decides again without an event, since run speeds and remaining work change."""

RESIZE_COST_S = 5.0
"""Time that an elastic run loses when a worker moves. Training continues while the new worker loads."""

IDLE_STATUS = {
    DesiredState.RUN: Status.WAITING,
    DesiredState.PAUSE: Status.PAUSED,
    DesiredState.CANCEL: Status.CANCELLED,
}
"""Status of an unfinished run without an engine, by the user's requested state."""

INACTIVE_STATUSES = (*FINISHED_STATUSES, Status.PAUSED)

NO_NODE = "the run has started, but its workers are waiting for nodes with enough free resources"
"""Explanation for a started run whose workers are not placed."""

UNKNOWN_PID = 0
"""The pid of an engine that is being started. It remains if the controller dies at that moment."""

_log = structlog.get_logger()


class PoolDecision(NamedTuple):
    """A policy's cached decision for one node pool.

    Attributes:
        cache_key: The inputs that do not depend on time; the cache key.
        in_s: Time of the decision.
        order: All runs in priority order, including those over quota.
        allowed: Runs within their quotas.
        spent: Accounts that have used up their hours.
        max_workers: Workers that fit in memory, for the runs that request memory.
    """

    cache_key: object
    in_s: float
    order: Sequence[str]
    allowed: Set[str]
    placed: Mapping[str, Gpus]
    spent: Set[str]
    max_workers: Mapping[str, int]


class Controller:
    """Scheduler of a queue's runs. All durable state is in the queue, so a successor continues where it died.

    Args:
        capacity: CPUs or GPUs by node pool, read once per pass. A pool that is not listed will never exist. A run uses
            one pool, and waits or is stopped while that pool is too small.
        policy: Decides for each pool separately.
        limits: Those of the command line. The team's policy is read from the queue in every pass.
        memory_gb: Memory by node pool, where it is known.
        taken, taken_gb: The CPUs or GPUs, and the memory, that other Ray jobs hold.
    """

    def __init__(
        self,
        queue: Queue,
        engines: Engines,
        heartbeats: Heartbeats,
        capacity: Mapping[str, int],
        policy: Policy,
        limits: Limits = NO_LIMITS,
        growth: Autoscaling | None = None,
        memory_gb: Mapping[str, float] = {},
        taken: Mapping[str, int] = {},
        taken_gb: Mapping[str, float] = {},
    ) -> None:
        self._taken, self._taken_gb = taken, taken_gb
        self._queue, self._engines, self._heartbeats = queue, engines, heartbeats
        self._get_capacity, self._policy, self._limits = capacity, policy, limits
        self._growth, self._memory_gb = growth or Autoscaling(), memory_gb
        self._memory = FreeMemory({}, ())
        self._capacity: Mapping[str, int] = {}  # this and _unavailable are updated in each pass
        self._unavailable = ""
        self._decided: dict[str, PoolDecision] = {}
        self._jobs = defaultdict[str, JobFactory](lambda: JobFactory(heartbeats))  # by node pool
        self._decisions = DecisionLog(queue)
        self._registrations_s = 0.0
        self._unchecked_s: dict[str, float] = {}  # by run: time of the first of consecutive errors

    def reconcile(self, now_s: float) -> None:
        """Run one reconciliation pass at Unix time `now_s`.

        A kill at any line neither loses a run nor starts one twice: a second engine would find the run's journal
        locked.
        """
        self._unavailable = self._engines.explain_unavailable()
        if (policy := load_setting(self._queue, TeamPolicy)) != self._limits.policy:
            self._limits, self._decided = replace(self._limits, policy=policy), {}
        self._finish_registered(now_s)
        queued = self._queue.open()
        self._capacity = add_future_pools(dict(self._get_capacity), self._growth.limits, (each.kind for each in queued))
        entries = [self._refresh_isolated(entry, now_s) for entry in queued]
        prometheus_metrics.update_gauges(
            entries, dict.fromkeys(self._capacity, 0) if self._unavailable else self._capacity, now_s
        )
        self._heartbeats.keep({entry.run for entry in entries if has_allocation(entry)})
        prometheus_metrics.ENGINES.latest = self._heartbeats.get_latest()
        active = [entry for entry in entries if entry.status not in INACTIVE_STATUSES]
        maintenance = load_setting(self._queue, Maintenance)
        if maintenance.mode or self._unavailable:
            self._hold(active, maintenance, now_s)
            return
        protected = [entry for entry in active if not entry.preemptible]
        active, deferred = apply_guarantees(active, self._limits)
        self._queue.explain(deferred)
        self._memory = FreeMemory(self._memory_gb, active, self._taken_gb)
        by_part = assign_to_pools(
            active,
            self._capacity,
            get_max_capacity(self._capacity, self._growth.limits),
            self._taken,
            self._growth.can_hold,
        )
        accounts = {entry.account for entry in active}
        quotas = {kind: self._limits.list_quotas(accounts, kind) for kind in KINDS}  # remaining quotas
        gpu_run_cpus = Counter[str]()  # CPUs used by GPU runs
        for entry in filter(has_allocation, active):
            gpu_run_cpus[get_cpu_pool(entry.part)] += entry.resources.cpu_request.size(entry.workers)
        free = {
            part: FreeCapacity(total - gpu_run_cpus[part], quotas[get_resource_kind(part)])
            for part, total in self._capacity.items()
        }
        for part, pool_entries in by_part.items():
            for entry in filter(has_allocation, pool_entries):
                free[part].subtract(entry.account, count_allocated(entry, self._capacity[part]))
            free[part].gpus -= min(self._taken.get(part, 0), max(0, free[part].gpus))  # other jobs preempt no run
        allowed, ordered = {}, {}
        for part, pool_entries in by_part.items():
            decided = self._decide(part, pool_entries, free[part], now_s)
            applied = self._apply_decision(part, pool_entries, decided, free[part], now_s)
            allowed[part] = [applied[run] for run in decided.order if run in decided.allowed]
            ordered[part] = [applied[run] for run in decided.order]
        scheduled = {entry.run for entry in active}
        self._publish_order(ordered, [entry for entry in protected if entry.run not in scheduled])
        self._growth.serve(allowed, self._capacity)

    def _publish_order(self, ordered: Mapping[str, Sequence[Entry]], held: Sequence[Entry], why: str = "") -> None:
        """Publish each pool's waiting runs: those that the policy ordered, then those that are held back."""
        last = assign_to_pools(sorted(held, key=lambda entry: -entry.priority), self._capacity, self._capacity)
        waiting = {
            part: [entry for entry in (*ordered.get(part, ()), *entries) if not has_allocation(entry)]
            for part, entries in last.items()
        }
        self._heartbeats.queue_order = QueueOrder(waiting, why)

    def withdraw_demand(self) -> None:
        """Stop asking the autoscaler for nodes, until the next pass."""
        self._growth.serve({}, self._capacity)

    def _finish_registered(self, now_s: float) -> None:
        """Mark the failed runs as done whose model `ripieno track sync` has registered since."""
        if abs(now_s - self._registrations_s) >= REGISTRATIONS_S:
            self._registrations_s = now_s
            for entry in self._queue.list_failed(NOT_REGISTERED):
                if not entry.damage and self._engines.end(entry).outcome == "done":
                    self._set_status(entry, now_s, Status.DONE)

    def _hold(self, entries: Sequence[Entry], maintenance: Maintenance, now_s: float) -> None:
        """Start nothing, during maintenance or while the cluster is unreachable."""
        why = maintenance.describe() if maintenance.mode else self._unavailable
        self._publish_order({}, entries, why)
        self._queue.explain(
            {entry.run: why for entry in entries if entry.status is Status.WAITING and entry.why != why}
        )
        for entry in entries:
            if maintenance.mode == "drain" and entry.status is Status.RUNNING:
                self._stop(entry, now_s, why="is stopping for maintenance")
        self.withdraw_demand()

    def _refresh_isolated(self, entry: Entry, now_s: float) -> Entry:
        """Refresh an entry, so that an error affects only its run."""
        try:
            refreshed = self._refresh_entry(entry, now_s)
        except QueueUnusable:
            raise
        except Exception as error:
            if has_allocation(entry):
                if now_s - self._unchecked_s.setdefault(entry.run, now_s) < UNCHECKED_S:
                    return entry
                with suppress(Exception):
                    self._engines.stop(entry)
            refreshed = self._fail_on_error(entry, now_s, error)
        self._unchecked_s.pop(entry.run, None)
        return refreshed

    def _fail_on_error(self, entry: Entry, now_s: float, error: Exception) -> Entry:
        prometheus_metrics.PASS_ERRORS.inc()
        _log.exception("run_error", run=entry.run)
        why = entry.damage or f"the controller cannot manage this run: {type(error).__name__}: {error}"
        return self._set_status(entry, now_s, Status.FAILED, why=why)

    def _refresh_entry(self, entry: Entry, now_s: float) -> Entry:
        """Update an entry from the state of its engine and return it."""
        if entry.status in (Status.WAITING, Status.PAUSED):
            if entry.damage:
                return self._set_status(entry, now_s, Status.FAILED, why=entry.damage)
            status = IDLE_STATUS[entry.wish]
            if (
                status is Status.WAITING
                and not has_allocation(entry)
                and (why := self._explain_unschedulable(entry, now_s))
            ):
                return self._set_status(entry, now_s, Status.FAILED, why=why)
            return entry if entry.status is status else self._set_status(entry, now_s, status, deaths=0)
        if entry.pid == UNKNOWN_PID:
            return self._start(entry, now_s, entry.workers)
        if self._engines.alive(entry):
            if entry.status is Status.STOPPING:
                self._heartbeats.stop(entry.run)  # reaches an engine on another machine too
                if now_s - entry.since_s > STOP_GRACE_S:
                    return self._kill(entry)
            if entry.wish is not DesiredState.RUN and entry.status is Status.RUNNING:
                return self._stop(entry, now_s)
            if entry.status is Status.RUNNING and (why := self._explain_overtime(entry, now_s)):
                return self._stop(entry, now_s, why=why)
            workers = self._heartbeats.get_confirmed_workers(entry.run)
            return entry if workers is None or workers >= entry.workers else self._set_workers(entry, now_s, workers)
        outcome, reason = self._engines.end(entry)
        if outcome in ("done", "failed"):
            return self._set_status(entry, now_s, Status(outcome), why=reason)
        if entry.wish is DesiredState.RUN and (why := self._explain_overtime(entry, now_s)):
            return self._set_status(
                entry, now_s, Status.FAILED, why=f"{why}; `ripieno resume {entry.run}` continues it"
            )
        if why := _explain_no_requeue(entry, outcome, reason):
            return self._set_status(entry, now_s, Status.FAILED, why=why)
        if outcome or entry.wish is not DesiredState.RUN or entry.status is Status.STOPPING:
            return self._set_status(entry, now_s, IDLE_STATUS[entry.wish], deaths=0)
        return self._handle_engine_death(entry, now_s, reason)

    def _explain_overtime(self, entry: Entry, now_s: float) -> str:
        """Return the time limit that a run with an allocation has reached, or ""."""
        ran_h = (entry.ran_s + now_s - entry.changed_s) / 3600
        for name, limit_h in (
            ("schedule.max_run_h", entry.get_schedule("max_run_h")),
            (f"max_run_h of {entry.account}", self._limits.get(entry.account).max_run_h),
        ):
            if limit_h is not None and ran_h >= limit_h:
                return f"reached its time limit of {limit_h:g} h ({name})"
        return ""

    def _handle_engine_death(self, entry: Entry, now_s: float, last_error: str) -> Entry:
        """Requeue or fail a run whose engine died. Deferred while the cluster is unreachable."""
        if self._unavailable:
            return entry
        prometheus_metrics.ENGINE_DEATHS.inc()
        deaths = entry.deaths + 1 if now_s - entry.since_s < HEALTHY_S else 1
        last_output = f"last output: {last_error}"
        if deaths > entry.retries:
            times = "once" if deaths == 1 else f"{deaths} times"
            return self._set_status(
                entry, now_s, Status.FAILED, why=f"the run's main process died {times}; {last_output}"
            )
        why = f"the run's main process died and will be restarted; {last_output}"
        return self._set_status(entry, now_s, Status.WAITING, deaths=deaths, why=why)

    def _decide(self, part: str, pool_entries: Sequence[Entry], free: FreeCapacity, now_s: float) -> PoolDecision:
        """Return the pool's decision, recomputing it if its inputs changed or CYCLE_S has passed."""
        capacity = self._capacity[part]
        jobs = self._jobs[part].make_jobs(pool_entries, capacity, now_s)
        allocated = Counter[str]()
        for entry in filter(has_allocation, pool_entries):
            allocated[entry.account] += count_allocated(entry, capacity)
        quotas = {user: left + allocated[user] for user, left in free.by_user.items()}  # excluding usage in other pools
        kept = sum(job.sizes[0] for job in jobs if job.keeps)
        capacity = min(capacity, max(free.gpus + allocated.total(), kept))  # CPU runs yield to the CPUs of GPU runs
        facts = ((job.id, job.held, job.sizes, job.priority, job.keeps, bool(job.speeds)) for job in jobs)
        memory_gb = self._memory.get(part) + sum(get_reserved_gb(entry) for entry in pool_entries)
        too_large = {entry.run for entry in pool_entries if not self._growth.can_hold(entry, part)}
        inputs = [capacity, memory_gb, quotas, too_large, *facts]
        before = self._decided.get(part)
        if before is None or before.cache_key != inputs or now_s - before.in_s >= CYCLE_S:
            shares = {job.user: self._limits.get(job.user).share for job in jobs}
            order = sort_by_precedence(State(now_s, 1, capacity, jobs, shares))
            spent = self._find_exhausted_accounts(shares.keys(), get_resource_kind(part), now_s)
            allowed = {job.id: job for job in apply_quotas(order, {**quotas, **dict.fromkeys(spent, 0)})}
            entries = {entry.run: entry for entry in pool_entries}
            fitting = [job for job in allowed.values() if job.sizes[0] <= capacity and job.id not in too_large]
            max_workers = limit_workers_by_memory(fitting, entries, memory_gb)
            limited = {
                job.id: limit_job(job, entries[job.id].size(max_workers[job.id])) if job.id in max_workers else job
                for job in fitting
                if max_workers.get(job.id) != 0
            }
            fit = [limited[job.id] for job in jobs if job.id in limited]
            state = State(now_s, 1, capacity, fit, shares, RESIZE_COST_S)
            with prometheus_metrics.DECISION.time():
                placed = self._policy.place(state) if fit else {}
            self._decisions.record(part, self._policy, state, placed)
            self._decided[part] = PoolDecision(
                inputs, now_s, [job.id for job in order], allowed.keys(), placed, spent, max_workers
            )
        return self._decided[part]

    def _find_exhausted_accounts(self, accounts: Iterable[str], kind: str, now_s: float) -> Set[str]:
        """Return those of the accounts that have used up their CPU-hours or GPU-hours."""
        left_h = {
            account: limit_h
            for account in accounts
            if (limit_h := self._limits.get(account).get_hours(kind)) is not None
        }
        if left_h:
            used_h = sum_usage_h(self._queue, self._queue.list_allocated(), now_s - MONTH_S, now_s)
            for consumer, hours in used_h.items():
                if consumer.kind == kind and consumer.account in left_h:
                    left_h[consumer.account] -= hours
        return {account for account, hours in left_h.items() if hours <= 0}

    def _apply_decision(
        self, part: str, pool_entries: Sequence[Entry], decided: PoolDecision, free: FreeCapacity, now_s: float
    ) -> Mapping[str, Entry]:
        """Apply a decision as far as resources are free, and return the entries by run.

        A shrinking run holds its resources until it confirms.
        """
        capacity, kind = self._capacity[part], get_resource_kind(part)
        entries, reasons, waiting = {entry.run: entry for entry in pool_entries}, dict[str, str](), 0
        for run in decided.order:
            entry, size = entries[run], sum(decided.placed[run].values()) if run in decided.placed else 0
            if size or has_allocation(entry):
                entry, started = self._apply_size(entry, part, size, decided.max_workers.get(run), free, now_s)
                entries[run] = structs.replace(entry, status=Status.RUNNING) if started else entry
                if entry.status is Status.RUNNING and is_unplaced(entry, self._heartbeats, now_s) != bool(entry.why):
                    reasons[run] = "" if entry.why else NO_NODE
                if started or entry.status is not Status.WAITING or now_s < _get_restart_time_s(entry):
                    continue
            limits = self._limits.get(entry.account)
            if entry.account in decided.spent:
                why = (
                    f"{entry.account} has used its limit of {limits.get_hours(kind):g} {kind}-hours in the last 30 days"
                )
            elif decided.max_workers.get(run) == 0:
                why = f"needs {entry.least * entry.memory_each:g} GB of memory, but the cluster has less than that free"
            else:
                position = None if size else waiting
                why = explain_wait(entry, part, capacity, max(0, free.gpus), limits.get_quota(kind), position)
                if capacity and not self._growth.can_hold(entry, part):
                    why = f"needs {describe_bundles(list_bundles(entry))}, but no present node is large enough"
                elif waiting <= EXACT_POSITIONS and (taken := self._taken.get(part)):
                    why += f"; other Ray jobs hold {taken}"
                if outlook := self._growth.outlooks.get(run):
                    why += f"; {outlook.cause}"
            if why != entry.why:
                reasons[run] = why
            waiting += 1
        self._queue.explain(reasons)
        return entries

    def _apply_size(
        self, entry: Entry, part: str, size: int, max_workers: int | None, free: FreeCapacity, now_s: float
    ) -> tuple[Entry, bool]:
        """Preempt, resize or start a run within `max_workers`. Return its entry and whether it was started."""
        capacity = self._capacity[part]
        workers = list_size_options(entry, capacity).get(size, 0) if size else 0
        workers = workers if max_workers is None else min(workers, max_workers)
        extra = size - count_allocated(entry, capacity)
        extra_gb = workers * entry.memory_each - get_reserved_gb(entry)
        if entry.status is Status.RUNNING and not size:
            prometheus_metrics.PREEMPTIONS.inc()
            why = "preempted for other runs" if entry.size(entry.least) <= capacity else "the run lost its nodes"
            entry = self._stop(entry, now_s, why=why, evictions=entry.evictions + 1)
        elif entry.status is Status.RUNNING and entry.least < entry.most:
            if workers > entry.workers and self._reserve(entry, part, free, extra, extra_gb):
                entry = self._set_workers(entry, now_s, workers)
            self._heartbeats.order(entry.run, min(workers, entry.workers))
        elif (
            entry.status is Status.WAITING
            and size
            and now_s >= _get_restart_time_s(entry)
            and self._reserve(entry, part, free, extra, extra_gb)
        ):
            self._start(structs.replace(entry, part=part), now_s, workers)
            return entry, True
        return entry, False

    def _reserve(self, entry: Entry, part: str, free: FreeCapacity, extra: int, extra_gb: float) -> bool:
        """Take more CPUs or GPUs, and memory, if both are free."""
        if not (free.fits(entry.account, extra) and self._memory.fits(part, extra_gb)):
            return False
        free.subtract(entry.account, extra)
        self._memory.take(part, extra_gb)
        return True

    def _explain_unschedulable(self, entry: Entry, now_s: float) -> str:
        """Return why a run can never start, regardless of other runs, or ""."""
        if now_s > _get_start_deadline_s(entry):
            return f"the run waited longer than schedule.max_wait_h: {entry.why}. Raise max_wait_h and resubmit"
        if (outlook := self._growth.outlooks.get(entry.run)) and outlook.is_final:
            return f"the run needs {describe_bundles(list_bundles(entry))}, but {outlook.cause}"
        if entry.account not in self._limits.quotas and (
            entry.kind in self._capacity or match_pools(entry.kind, self._capacity)
        ):
            return ""  # the run waits for the policy's quota, which an operator can raise at any time
        return self._limits.explain_unschedulable(
            entry.resources, entry.account, get_largest_pool_size(entry.kind, self._capacity)
        )

    def _stop(self, entry: Entry, now_s: float, why: str = "", **values: float) -> Entry:
        """Ask a run's engine to stop. The run holds its resources until it exits."""
        try:
            self._engines.stop(entry)
        except Exception:  # the reply to the next heartbeat stops the engine too
            _log.exception("run_error", run=entry.run)
        return self._set_status(entry, now_s, Status.STOPPING, why=why, **values)

    def _kill(self, entry: Entry) -> Entry:
        """Kill an engine that did not stop in time. The run holds its resources until the engine is gone."""
        self._engines.kill(entry)
        why = f"the run's main process did not stop within {STOP_GRACE_S / 60:g} minutes and is being killed"
        if entry.why == why:
            return entry
        _log.warning("run_killed", run=entry.run, why=why)
        return self._update_entry(entry, why=why)

    def _start(self, entry: Entry, now_s: float, workers: int) -> Entry:
        """Record the allocation, then start the engine, so that a crash in between does not lose the run."""
        if entry.status is Status.WAITING:
            if not entry.changed_s:
                prometheus_metrics.WAIT.observe(now_s - entry.submitted_s)
            waited_s = entry.waited_s + now_s - entry.since_s
            entry = self._set_status(
                entry,
                now_s,
                Status.RUNNING,
                pid=UNKNOWN_PID,
                workers=workers,
                part=entry.part,
                changed_s=now_s,
                waited_s=waited_s,
            )
        self._heartbeats.reset(entry.run)
        try:
            pid, created_s = self._engines.start(entry)
        except OSError as error:
            return self._handle_engine_death(entry, now_s, str(error))
        except QueueUnusable:
            raise
        except Exception as error:
            return self._fail_on_error(entry, now_s, error)
        self._queue.change(entry.run, pid=pid, born_s=created_s)
        return structs.replace(entry, pid=pid, born_s=created_s)

    def _set_workers(self, entry: Entry, now_s: float, workers: int) -> Entry:
        return self._update_entry(entry, workers=workers, **_accrue_usage(entry, now_s))

    def _set_status(self, entry: Entry, now_s: float, status: Status, why: str = "", **values: float | str) -> Entry:
        why = sanitize_text(why, 2 * MAX_REASON_CHARS)
        record_queue_status(self._queue.state / entry.run, status, why)
        changed = self._update_entry(
            entry, status=status, why=why, since_s=now_s, **_accrue_usage(entry, now_s) | values
        )
        if status in FINISHED_STATUSES:
            prometheus_metrics.ENDED.labels(status.value).inc()
        _log.info(f"run_{status}", run=entry.run, **({"why": why} if why else {}))
        return changed

    def _update_entry(self, entry: Entry, **values: object) -> Entry:
        """Store an entry's changes together with the usage and the notifications that they cause."""
        changed = structs.replace(entry, **values)
        usage_records = [build_usage_record(entry, changed.changed_s)] if changed.served_s > entry.served_s else []
        if changed.status in FINISHED_STATUSES:
            usage_records += build_notifications(changed, self._limits.policy.webhooks)
        self._queue.change(entry.run, *usage_records, **values)
        return changed


def _explain_no_requeue(entry: Entry, outcome: str, last_error: str) -> str:
    """Return why a run whose engine has exited early must not start again by itself, or ""."""
    was_stopped_by_user = entry.wish is not DesiredState.RUN or (entry.status is Status.STOPPING and not entry.why)
    if entry.get_schedule("requeue") is not False or was_stopped_by_user:
        return ""
    if entry.status is Status.STOPPING:
        cause = entry.why
    elif outcome:
        cause = f"interrupted by a signal or a lost node; see `ripieno logs {entry.run}`"
    else:
        cause = f"the run's main process died; last output: {last_error}"
    return f"{cause}. It is not requeued, as schedule.requeue is false; `ripieno resume {entry.run}` starts it again"


def _accrue_usage(entry: Entry, now_s: float) -> dict[str, float]:
    """Return the usage fields brought up to date, before an allocation changes."""
    if not has_allocation(entry):
        return {}
    size = entry.size(entry.workers)
    served_s = entry.served_s + size * (now_s - entry.changed_s)
    long_s = entry.long_s or (now_s - (served_s - LONG_GPU_S) / size if served_s >= LONG_GPU_S else 0.0)
    return {"served_s": served_s, "changed_s": now_s, "long_s": long_s, "ran_s": entry.ran_s + now_s - entry.changed_s}


def _get_start_deadline_s(entry: Entry) -> float:
    """Return the deadline for a run's first start."""
    limit_h = entry.get_schedule("max_wait_h")
    return inf if limit_h is None or entry.changed_s else entry.since_s + 3600 * limit_h


def _get_restart_time_s(entry: Entry) -> float:
    return entry.since_s + RESTART_DELAY_S * 2 ** (entry.deaths - 1) if entry.deaths else 0.0
