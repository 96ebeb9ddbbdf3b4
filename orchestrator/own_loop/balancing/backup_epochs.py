"""The steps of `balance` with `BackupWorkers` as the model.

No rank waits for another to plan. Each derives all ranks' batches from its own sampler, and all else from the results
of earlier steps, which are equal on all ranks. The all-reduce finds out if micro-batches are missing; see
`own_loop.batch_coverage`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Mapping, Sequence, Sized
from contextlib import closing
from functools import partial
from time import perf_counter
from typing import Any, NamedTuple, TypeAlias, cast
from weakref import WeakKeyDictionary

from torch.utils.data import DataLoader

from ripieno.ballots import Part
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.balanced_step import Step
from ripieno.orchestrator.own_loop.balancing.garbage_collection import Collector
from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.step_division import Batch, describe_batch
from ripieno.orchestrator.own_loop.balancing.time_report import TimeReport
from ripieno.orchestrator.own_loop.kept_loop.shared_loader import Drawn, SharedLoader
from ripieno.orchestrator.own_loop.loading.batch_loading import Shards
from ripieno.orchestrator.own_loop.loading.data_comparison import SAME_DATA
from ripieno.orchestrator.own_loop.ranks.step_averaging import StepResult
from ripieno.orchestrator.own_loop.replica.loop_replica import LoopReplica
from ripieno.orchestrator.quorum import Full, Static
from ripieno.orchestrator.strategies.balancing.speed_estimation import SpeedEstimate
from ripieno.orchestrator.strategies.balancing.step_planning import deal_batches, plan_step
from ripieno.orchestrator.strategies.balancing.waiting_causes import RankStep

Passes: TypeAlias = Generator[tuple[Any, Callable[[], float]], None, None]

_lasting = WeakKeyDictionary[LoopReplica, tuple[Collector, TimeReport]]()  # from one call of `balance` to the next


class Plan(NamedTuple):
    """A step's micro-batches, the first one's number in the epoch, and each rank's positions among them."""

    first: int
    batches: list[Batch]
    parts: Mapping[int, Sequence[int]]


class BackupEpochs:
    """The epochs of one loader on one rank.

    Raises:
        LoopError: An option has no meaning with `BackupWorkers`, or the loader cannot read another rank's batches.
    """

    def __init__(self, replica: LoopReplica, loader: DataLoader[Any], options: Options) -> None:
        _check_options(replica, options)
        self._replica = replica
        self._rank = replica.state.rank
        self._size = replica.state.world_size
        self._options = options
        self._loader = loader
        self._collector, self._report = _lasting.setdefault(replica, (Collector(), TimeReport()))
        self._shared = SharedLoader(replica, loader, options.whole_epochs or options.accumulate > 1, catch_up=None)
        replica.missed.runs_body = False
        self._plan: Plan | None = None  # of the open step, if its global batch is fixed
        self._began_s = 0.0
        self._loading_s = 0.0
        self._has_helped = False
        self._wants_collection = False

    def iterate(self, start_step: int) -> Generator[Step, None, None]:
        replica = self._replica
        accumulate = self._options.accumulate
        shards = self._shared._begin_pass(None, start_step * accumulate)
        if shards is None:
            return
        if replica.state.is_joining:
            replica.numbering.skip(replica.dealer.iterations // accumulate)
        elif not replica.state.is_training:
            self._compare_data()
        self._prepare()
        replica.is_balanced = replica.is_between_passes = True
        replica.describe_part = self._describe_part
        replica.on_result = self._observe
        steps = self._iterate_skipping if accumulate == 1 else self._iterate_fixed
        try:
            with self._collector.take_over():
                for step in steps(shards):
                    yield step
                    if replica.is_open:
                        raise LoopError(
                            f"rank {self._rank} has not run all its batches of step {step.index}, so the gradients "
                            "were not averaged. Do not break out of `for batch in step`."
                        )
                    if self._wants_collection:
                        self._collector.collect()
        finally:
            replica.is_balanced = replica.is_between_passes = False
            replica.describe_part = dict
            replica.on_result = lambda result: None
            replica.set_syncs(True)
            replica.weight = 1.0
        for line in self._report.take_lines(self.speeds) if self._rank == replica.dealer.ranks[0] else ():
            print(f"balance: {line}", file=sys.stderr, flush=True)

    def _prepare(self) -> None:
        replica = self._replica
        options = (self._options.cost is None, self._options.accumulate)
        if replica.dealer.measured_with != options and not replica.state.is_joining:
            replica.dealer.measured_with = options
            replica.dealer.speeds = None

    def _compare_data(self) -> None:
        """Raise LoopError unless an index means the same sample on all ranks, and they have the same arguments."""
        samples = len(cast(Sized, self._loader.dataset))
        own = f"{samples:,} samples in {len(self._loader):,} batches, with accumulate={self._options.accumulate}"
        for rank, other in self._replica.rank.collectives.gather("balance", own.encode()).items():
            if other != own.encode():
                raise LoopError(f"rank {self._rank} has {own}, but rank {rank} has {other.decode()}. {SAME_DATA}")
        if difference := self._shared._find_difference():
            raise LoopError(f"{difference}. {SAME_DATA}")

    @property
    def speeds(self) -> list[float]:
        return list(self._estimate.speeds)

    @property
    def _estimate(self) -> SpeedEstimate:
        return self._replica.dealer.speeds or SpeedEstimate.start(self._size)

    # -- one batch per rank: the quorum skips -------------------------------------------------------------------------

    def _iterate_skipping(self, shards: Shards) -> Generator[Step, None, None]:
        for drawn in self._shared._draw_batches(shards):
            with closing(self._run_batch(drawn)) as passes:
                length = int(drawn.block is not None and not self._replica.has_result)
                yield Step(self._replica.dealer.iterations - 1, length, passes)

    def _run_batch(self, drawn: Drawn) -> Passes:
        replica = self._replica
        if replica.begin_batch(drawn.block, len(drawn.indices)):
            replica.weight = describe_batch(list(drawn.indices), self._options).mass
            replica.is_between_passes = False
            yield drawn.load(True), lambda: 1.0  # the all-reduce weighs the counted gradients
        if replica.is_open:
            replica.finish_step()

    # -- several batches per rank: the global batch is fixed ----------------------------------------------------------

    def _iterate_fixed(self, shards: Shards) -> Generator[Step, None, None]:
        replica = self._replica
        dealer = replica.dealer
        accumulate = self._options.accumulate
        load = self._shared._batches.start(lambda number: shards[number % self._size][number // self._size])
        while dealer.iterations < len(shards[0]):
            plan = self._make_plan(shards, dealer.iterations)
            own = plan.parts.get(self._rank, ())
            with closing(self._run_part(plan, shards, load)) as passes:
                yield Step(dealer.iterations // accumulate, 0 if self._replica.has_result else len(own), passes)
            dealer.iterations += accumulate
        replica.end_epoch()

    def _make_plan(self, shards: Shards, first_row: int) -> Plan:
        dealer = self._replica.dealer
        rows = range(first_row, min(first_row + self._options.accumulate, len(shards[0])))
        batches = [describe_batch(_as_list(shard[row]), self._options) for row in rows for shard in shards]
        ranks = [rank for rank in dealer.ranks if rank not in dealer.behind] or dealer.ranks
        estimate = self._estimate
        parts = plan_step(
            [batch.costs[estimate.measure] for batch in batches], [estimate.speeds[rank] for rank in ranks]
        )
        return Plan(first_row * self._size, batches, dict(zip(ranks, parts, strict=True)))

    def _run_part(self, plan: Plan, shards: Shards, load: Callable[[Sequence[int]], Any]) -> Passes:
        """Yield this rank's micro-batches, and then those that it takes over, until the step has its mean."""
        replica = self._replica
        queue = list(plan.parts.get(self._rank, ()))
        absent = tuple(rank for rank in range(self._size) if not plan.parts.get(rank))
        self._plan = plan
        self._began_s = perf_counter()
        self._loading_s = 0.0
        self._has_helped = False
        replica.begin_part(Part(tuple(queue), len(plan.batches), absent, (replica.dealer.passes, plan.first)))
        following = self._list_following(plan, shards) if replica.is_needed else []
        done: list[int] = []
        while replica.is_open:
            if not (queue and replica.is_needed):
                replica.finish_step()
            else:
                done.append(queue.pop(0))
                replica.set_syncs(not queue)  # the last backward pass ends the step, unless there is more work
                replica.weight = sum(plan.batches[position].mass for position in done)
                upcoming = [*(plan.first + position for position in (done[-1], *queue)), *following]
                yield from self._run_pass(plan, done[-1], partial(load, upcoming[: 1 + self._shared._batches.prefetch]))
                replica.set_syncs(True)
            if replica.extra is not None:
                queue = list(replica.extra.batches)
                done = [] if replica.extra.restarts else done
                replica.extra = None
                self._has_helped = True

    def _run_pass(self, plan: Plan, position: int, load: Callable[[], Any]) -> Passes:
        total = sum(batch.mass for batch in plan.batches)
        weight = plan.batches[position].mass * self._size / total if total else 0.0
        is_weight_read = False

        def read_weight() -> float:
            nonlocal is_weight_read
            is_weight_read = True
            return weight

        started_s = perf_counter()
        batch = load()
        self._loading_s += perf_counter() - started_s
        self._replica.count_samples(len(plan.batches[position].indices))
        self._replica.is_between_passes = False
        yield batch, read_weight
        if not is_weight_read and self._options.tokens is not None:
            raise LoopError("with `tokens`, batches differ in weight. Multiply each loss by `step.weight`.")

    def _list_following(self, plan: Plan, shards: Shards) -> list[int]:
        """Return this rank's likely micro-batches of the next step, for the loader's workers to read ahead."""
        next_row = plan.first // self._size + self._options.accumulate
        if not self._shared._batches.prefetch or next_row >= len(shards[0]):
            return []
        following = self._make_plan(shards, next_row)
        return [following.first + position for position in following.parts.get(self._rank, ())]

    # -- times --------------------------------------------------------------------------------------------------------

    def _describe_part(self) -> dict[str, float]:
        metrics = {"wants_collection": float(self._collector.is_due)}
        if self._plan is not None and not self._has_helped:  # otherwise its time includes waiting
            own = self._plan.parts[self._rank]
            cost = sum(self._plan.batches[position].costs[self._estimate.measure] for position in own)
            metrics |= {"busy_s": perf_counter() - self._began_s, "loading_s": self._loading_s, "cost": cost}
        return metrics

    def _observe(self, result: StepResult) -> None:
        """Update the speeds, and leave the ranks that were not in time out of the next plan."""
        self._wants_collection = any(metrics["wants_collection"] for metrics in result.counted.values())
        plan = self._plan
        if plan is None:
            return
        dealer = self._replica.dealer
        in_time = {rank for rank in result.begun if not plan.parts.get(rank)} | result.counted.keys()
        dealer.behind = [rank for rank in result.ranks if rank not in in_time]
        timed = {rank: metrics for rank, metrics in result.counted.items() if "busy_s" in metrics}
        seconds = [0.0] * self._size
        costs = [[0.0] * self._size for _ in plan.batches[0].costs]
        for rank, metrics in timed.items():
            seconds[rank] = metrics["busy_s"] + metrics.get("backward_s", 0.0)
            for measure, totals in enumerate(costs):
                totals[rank] = sum(plan.batches[position].costs[measure] for position in plan.parts[rank])
        dealer.speeds = self._estimate.observe(seconds, *costs)
        if len(timed) == self._size:
            loading_s = [timed[rank]["loading_s"] for rank in range(self._size)]
            parts = zip(costs[dealer.speeds.measure], seconds, loading_s, strict=True)
            is_changed = list(plan.parts.values()) != deal_batches(len(plan.batches), self._size)
            self._report.add(
                [RankStep(cost, all_s - load_s, load_s) for cost, all_s, load_s in parts], is_changed=is_changed
            )


def _as_list(indices: Any) -> list[Any]:
    return list(indices.tolist() if hasattr(indices, "tolist") else indices)


def _check_options(replica: LoopReplica, options: Options) -> None:
    if options.split is not None:
        raise LoopError("`split` is not supported with BackupWorkers. Use smaller batches, and raise `accumulate`.")
    if options.accumulate == 1 and options.cost is not None:
        raise LoopError(
            "with BackupWorkers and accumulate=1, the quorum skips slow ranks and nothing is moved, so `cost` has no "
            "effect. Remove it, or raise `accumulate`."
        )
    quorum = replica.rank.steps.model.quorum
    if options.accumulate == 1 and options.start_step and not isinstance(quorum, Full):
        raise LoopError(
            "with BackupWorkers and accumulate=1, skipped batches are used later, so `start_step` cannot tell which "
            "are left. Resume at the start of an epoch, or raise `accumulate`."
        )
    if options.accumulate > 1 and isinstance(quorum, Static):
        raise LoopError(
            f"quorum={quorum.k} skips gradients, but with accumulate={options.accumulate} every step keeps its global "
            'batch. Use quorum="dynamic" or "full".'
        )
