"""An all-reduce run on virtual workers, which can use only the values that they hold, under either protocol."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    HOST,
    LEASE,
    REMOTE,
    RESIDENT,
    Cause,
    Failure,
    Joined,
    Left,
    Result,
    is_resident,
)
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import reconcile
from ripieno.orchestrator.runs.replay.lost_tensor_recomputation import Lineage
from ripieno.orchestrator.runs.simulation.leasing_pool import LeasingPool
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.trainers import fingerprint
from tests.support.digits_runs import digits_spec
from tests.support.invariant_checking_core import CheckedCore, copy_by_snapshot

SILENCE = Failure(Cause.SILENT, "injected")
QUICK = ("abort", "connect", "evaluate", "export", "init", "join", "load", "measure_link", "step", "transfer", "verify")


def make_spec(snapshot_s=4.0, **train):
    spec = digits_spec("unused", **{"exchange": "collective", "batch_size": 100, **train})
    times = spec.times.model_copy(update={"snapshot_s": snapshot_s})
    return spec.model_copy(update={"task": "tests.support.digits_task:MixedDigits", "times": times})


def make_latency(factors=None):
    by_kind = {**dict.fromkeys(QUICK, Constant(0.05)), "reduce": ShiftedExponential(0.3), "aggregate": Constant(0.1)}
    return Latency(ShiftedExponential(0.7), factors=factors or {}, by_kind=by_kind)


class TaskArithmetic:
    """The spec's task, computed by PyTorch."""

    def __init__(self, spec):
        self.values = MemoryValues()
        self.execute = LocalTask(spec).execute(self.values)

    def fingerprint(self, ref):
        return fingerprint(self.values.get(ref))


class Simulation:
    """A run whose workers lose their resident values when they leave.

    Args:
        interfere: Takes a work item and its metrics, and may change the metrics or raise WorkFailed.
        leases: The options of a `LeasingPool`. None: the engine requests each step.
    """

    def __init__(
        self,
        spec,
        seed=0,
        faults=None,
        interfere=lambda work, metrics: metrics,
        *,
        latency=None,
        remote=(),
        leases=None,
        arithmetic=TaskArithmetic,
    ):
        self.spec = spec
        self.arithmetic = arithmetic(spec)
        self.lineage = Lineage()
        self.core = self.make_core()
        self.versions = {}  # worker -> the steps that its replica has taken
        self.replicas = {}  # worker -> the fingerprint of its weights
        self.checksums = {}  # worker -> the checksum that it has reported for them
        self.own = {}  # worker -> the references of its results
        self.kinds = Counter()
        self.batches = []
        self.actions = []
        self.misplaced = []
        self._interfere = interfere
        self._remote = remote
        self._members = []
        self._alive = set()
        self._leases = leases
        self._pool_options = {"seed": seed, "latency": latency or make_latency(), "faults": faults}
        self.pool = self._open_pool()

    def make_core(self):
        core = build_core(self.spec)
        core.__class__ = CheckedCore
        return core

    def _open_pool(self):
        workers = self.spec.section.max_worker_count
        if self._leases is None:
            return VirtualPool(workers, self.execute, **self._pool_options)
        return LeasingPool(workers, self.execute, self.arithmetic.values, **self._pool_options, **self._leases)

    def change_latency(self, **changes):
        self.pool._latency = replace(self.pool._latency, **changes)

    def execute(self, work):
        worker = work.place.worker
        if work.counts in CONTROL or RESIDENT in work.params:
            self._require_held(work, worker)
        outputs, metrics = self.arithmetic.execute(work)
        if work.kind == "verify":
            metrics = {"checksum": self.checksums[worker]}
        metrics = self._interfere(work, metrics)
        self.kinds[work.kind] += 1
        self.own.setdefault(worker, set()).update(outputs.values())
        if work.kind == "connect":
            self._members = work.params["members"]
        elif work.kind in ("load", "step"):
            self.versions[worker] = work.params["version"] + (work.kind == "step")
            self.replicas[worker] = self.arithmetic.fingerprint(outputs["resident_weights"])
            self.checksums[worker] = metrics.get("checksum", 0.0)
        elif work.kind == "transfer" and "from" in work.params:
            self.versions[worker] = work.params["version"]
            donor = self._members[work.params["from"]]
            self.replicas[worker] = self.replicas[donor]
            self.checksums[worker] = self.checksums[donor]
        return outputs, metrics

    def _require_held(self, work, worker):
        version = work.params[RESIDENT]["version"] if RESIDENT in work.params else work.params["version"]
        needs_replica = work.kind in ("reduce", "step", "export") or (work.kind == "transfer" and "to" in work.params)
        needed = [ref for name, ref in work.inputs.items() if name.startswith("inner") and is_resident(ref)]
        needed += [f"{work_id}.resident_gradient" for _, work_id in work.params.get("own", ())]
        if (
            (needs_replica and self.versions.get(worker) != version)
            or (RESIDENT in work.params and worker not in self.versions)
            or not self.own.get(worker, set()).issuperset(needed)
        ):
            self.misplaced.append(work)
            raise WorkFailed(Failure(Cause.BAD_REPLY, "it is not here"))
        if work.kind in ("step", "export"):
            assert self.replicas[worker] == self.arithmetic.fingerprint(work.inputs["weights"]), "replicas differ"

    def run(self, through_snapshots=False, kills=()):
        """Run to the end. `kills` are (time, whether the workers survive), and kill the engine in the next lease."""
        kills = sorted(kills)
        while not self.core.finished:
            assert self.core.state.batches_handled < 20_000
            batch = self.pool.wait(self.core.deadline_s)
            if kills and batch.now_s >= kills[0][0] and self.exchange.batch and self.exchange.batch.kind == LEASE:
                self._restart_engine(workers_survive=kills.pop(0)[1])
                continue
            if through_snapshots:
                self.core = copy_by_snapshot(self.core, self.make_core())
            self._handle(batch._replace(events=tuple(map(self._label, batch.events))))
        return self

    def _restart_engine(self, workers_survive):
        """Lose the event batch in hand, and resume from the state before it."""
        self.kinds["engine kill"] += 1
        self.core = copy_by_snapshot(self.core, self.make_core())
        if not workers_survive:
            self.pool = self._open_pool()
        reconcile(self.core, self.pool)

    def _handle(self, batch):
        for event in batch.events:
            if isinstance(event, Left):
                self.versions.pop(event.worker, None)
                self.own.pop(event.worker, None)
        actions = self.core.handle(batch)
        self.batches.append(batch)
        self.actions.append(actions)
        self.lineage.record_results(batch.events)
        self.lineage.record_work(assignment.work for assignment in actions.submit)
        self.pool.submit(actions.submit)
        self.pool.cancel(actions.cancel)
        self._alive |= {ref for event in batch.events if isinstance(event, Result) for ref in event.outputs.values()}
        needed = find_live_refs(self.core)
        self.arithmetic.values.release(self._alive - needed)
        self._alive &= needed

    def _label(self, event):
        if isinstance(event, Joined) and event.worker in self._remote:
            return event._replace(labels={HOST: event.worker, REMOTE: "true"})
        return event

    @property
    def exchange(self):
        return self.core.strategy.state.exchange

    @property
    def weights(self):
        return self.arithmetic.fingerprint(self.core.strategy.model.weights)

    @property
    def rows(self):
        return [row for actions in self.actions for row in actions.rows if "loss" in row.metrics]

    @property
    def results(self):
        return [event for batch in self.batches for event in batch.events if isinstance(event, Result)]

    @property
    def silences(self):
        return sum(result.failure == SILENCE for result in self.results)

    def require_sound(self):
        """Assert that the weights equal a replay, that each step was reported once and each sample used once."""
        state = self.core.strategy.state
        ref = self.core.strategy.model.weights
        replay = type(self.arithmetic)(self.spec)
        self.lineage.rebuild([ref], replay.values, replay.execute)
        assert replay.fingerprint(ref) == self.weights, "the replay differs"
        assert [row.step for row in self.rows] == list(range(1, state.step + 1))
        assert self.core.strategy.stopped_early or state.blocks.all_used(state.last_block(self.spec.train.epochs))
        assert self.misplaced == []
        if self._leases is not None and self.exchange.path == "collective" and not self.spec.train.has_local_optimizer:
            assert any(actions.leased for actions in self.actions)
        return self
