"""One rank's side of an epoch.

At the start of each step, the ranks exchange their times of earlier steps and their samplers' batches for a later one.
Each then makes the same plan for that step, early enough for the loader's workers to read ahead.
"""

from __future__ import annotations

import os
import sys
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence, Sized
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import dataclass, field
from itertools import islice
from math import ceil
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch.utils.data import DataLoader

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.backends import Backend
from ripieno.orchestrator.own_loop.balancing.balanced_step import Step
from ripieno.orchestrator.own_loop.balancing.garbage_collection import Collector
from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.pass_checks import check_batch_norms, watch_frozen_parameters, watch_pass
from ripieno.orchestrator.own_loop.balancing.rank_exchange import LEAVE_TOGETHER, Exchange, RankLeft
from ripieno.orchestrator.own_loop.balancing.rank_layout import Layout, build_layout
from ripieno.orchestrator.own_loop.balancing.step_clock import StepClock, Timing
from ripieno.orchestrator.own_loop.balancing.step_division import (
    Batch,
    Division,
    are_distinct,
    describe_batch,
    divide_step,
)
from ripieno.orchestrator.own_loop.balancing.time_report import TimeReport
from ripieno.orchestrator.own_loop.loading import data_comparison
from ripieno.orchestrator.own_loop.loading.batch_loading import BatchReader
from ripieno.orchestrator.strategies.balancing.speed_estimation import SpeedEstimate
from ripieno.orchestrator.strategies.balancing.waiting_causes import RankStep

WATCHED_STEP = 2  # by then, a moving average differs from the weights that it follows
SAME_ARGUMENTS = "Call `balance` with the same arguments on all ranks."
REMEDIES = {
    "len(dataset)": data_comparison.SAME_DATA,
    "the checksum of the parameters' names": "All ranks need the same model; pipeline stages cannot be balanced.",
}


@dataclass
class ModelState:
    """What lasts from one epoch of a model to the next. Speeds refer to the `measured_with` arguments."""

    exchange: Exchange
    estimate: SpeedEstimate = field(default_factory=lambda: SpeedEstimate.start(0))
    layout: Layout = field(default_factory=lambda: Layout([], 1))
    measured_with: object = None
    is_checked: bool = False
    steps: int = 0
    collector: Collector = field(default_factory=Collector)
    report: TimeReport = field(default_factory=TimeReport)
    readers: WeakKeyDictionary[DataLoader[Any], BatchReader] = field(default_factory=WeakKeyDictionary)

    def list_speeds(self) -> list[float]:
        """Return each rank's speed, which is that of its replica."""
        replicas = zip(self.layout.replicas, self.estimate.speeds, strict=True)
        speeds = {rank: speed for ranks, speed in replicas for rank in ranks}
        return [speeds.get(rank, 1.0) for rank in range(self.exchange.world_size)]


class _Message(NamedTuple):
    batches: list[Batch]
    timings: list[Timing]
    wants_collection: bool
    skips: bool


class Epoch:
    """The state of one iteration over a loader. All ranks create and run theirs together.

    While a step's passes run, the planning thread owns the speed estimate, the report and the earlier steps' entries
    of `_unmeasured`. The script's thread owns all else.
    """

    def __init__(
        self, loader: DataLoader[Any], backend: Backend, options: Options, state: ModelState, start_step: int
    ) -> None:
        self._loader = loader
        self._backend = backend
        self._options = options
        self._state = state
        self._exchange = state.exchange
        self._index = start_step
        self._pid = os.getpid()
        self._clock = StepClock(backend.find_device())
        self._planned = deque[Division]()
        self._requests: dict[int, list[Any]] = {}  # the batches that this rank has yet to load, in order
        self._request_count = 0
        self._load: Callable[[Sequence[int]], Any] | None = None
        self._unmeasured: dict[int, tuple[Division, dict[int, Timing]]] = {}
        self._planner = ThreadPoolExecutor(1, "planning")
        self._planning: Future[Division | None] | None = None
        self._has_checked_norms = False
        self._has_begun_step = False
        self._is_within_step = False
        self._failure: LoopError | None = None

    def iterate(self) -> Generator[Step, None, None]:
        try:
            with ExitStack() as stack:
                self._start()
                if self._exchange.world_size > 1:
                    stack.enter_context(self._state.collector.take_over())
                stack.enter_context(self._backend.attach(self._clock))
                while self._planned:
                    division = self._planned.popleft()
                    self._has_begun_step = False
                    with closing(self._run_passes(division)) as passes, closing(_resume(passes)) as remaining:
                        if self._options.on_load is not None:
                            next(passes)
                        yield Step(self._index, len(division.parts[self._replica]), remaining)
                    self._end_step(division)
        except LoopError as error:
            self._failure = error
            raise
        finally:
            self._leave()

    def _start(self) -> None:
        loader = self._loader
        state = self._state
        is_new = loader not in state.readers
        reader = state.readers.get(loader) or BatchReader(loader)
        steps_ahead = self._agree(1 + ceil(reader.prefetch / self._options.accumulate))
        self._load = reader.start(self._requests.__getitem__)  # before the sampler draws its seed, as in DataLoader
        self._prefetch = reader.prefetch
        assert loader.batch_sampler is not None
        skipped = self._index * self._options.accumulate
        self._sampled: Iterator[Any] = islice(loader.batch_sampler, skipped, self._options.max_batches)
        first = self._exchange.gather([self._sample_step() for _ in range(steps_ahead)])
        if is_new and self._exchange.world_size > 1:
            indices = data_comparison.select_samples([batch.indices for step in first[0] for batch in step])
            fingerprints = self._exchange.gather(data_comparison.take_fingerprint(loader, indices))
            if difference := data_comparison.compare_fingerprints(fingerprints, indices):
                raise LoopError(f"{difference}. {data_comparison.SAME_DATA}")
        state.readers[loader] = reader
        if not state.is_checked and not are_distinct([first[ranks[0]][0] for ranks in self._state.layout.replicas]):
            self._print(["several ranks get the same batches, so no work is moved; use a DistributedSampler"])
        for sampled in zip(*first, strict=True):
            self._queue(self._plan(sampled))

    def _agree(self, steps_ahead: int) -> int:
        """Compare the ranks' arguments, and find their layout. Returns the number of steps to plan ahead."""
        options = self._options
        state = self._state
        dataset = self._loader.dataset
        names = " ".join(name for name, _ in self._backend.model.named_parameters())
        own = {
            "len(dataset)": len(dataset) if isinstance(dataset, Sized) else None,
            "the checksum of the parameters' names": zlib.crc32(names.encode()),
            "accumulate": options.accumulate,
            "`cost is None`": options.cost is None,
            "`tokens is None`": options.tokens is None,
            "split": options.split,
            "multiple": options.multiple,
            "start_step": self._index,
        }
        settings, links, depths = zip(
            *self._exchange.gather((own, self._backend.find_links(), steps_ahead)), strict=True
        )
        for rank, other in enumerate(settings):
            for name, value in settings[0].items():
                if other[name] != value:
                    remedy = REMEDIES.get(name, SAME_ARGUMENTS)
                    raise LoopError(f"{name} is {value} on rank 0, but {other[name]} on rank {rank}. {remedy}")
        state.layout = build_layout(links)
        self._replica = self._state.layout.find_replica(self._exchange.rank)
        arguments = (
            self._state.layout,
            options.cost is None,
            options.tokens is None,
            options.split,
            options.accumulate,
        )
        if state.measured_with != arguments:
            state.measured_with = arguments
            state.estimate = SpeedEstimate.start(len(self._state.layout.replicas))
            state.is_checked = False
        return int(max(depths))

    def _sample_step(self) -> list[Batch]:
        batches = islice(self._sampled, self._options.accumulate)
        lists = (batch.tolist() if hasattr(batch, "tolist") else list(batch) for batch in batches)
        return [describe_batch(indices, self._options) for indices in lists]

    def _plan(self, sampled: Sequence[list[Batch]]) -> Division | None:
        """Plan a step from each rank's batches, unless the epoch has ended."""
        if not any(sampled):
            return None
        for first, *others in self._state.layout.replicas:
            for rank in others:
                if [batch.indices for batch in sampled[rank]] != [batch.indices for batch in sampled[first]]:
                    raise LoopError(
                        f"ranks {first} and {rank} are tensor-parallel, but their samplers give different batches. "
                        "Create the DistributedSampler with the size and rank of the data-parallel mesh."
                    )
        dealt = [sampled[ranks[0]] for ranks in self._state.layout.replicas]
        allows_empty = self._backend.allows_empty
        return divide_step(dealt, self._state.layout, self._state.estimate, self._options, allows_empty=allows_empty)

    def _queue(self, division: Division | None) -> None:
        if division is None:
            return
        self._planned.append(division)
        for batch in division.parts[self._replica]:
            self._requests[self._request_count] = batch.indices
            self._request_count += 1

    def _begin_step(self, *, skips: bool) -> None:
        """Meet the other ranks. This is as late as possible, so that they learn if this one leaves the loop."""
        self._has_begun_step = True
        collector = self._state.collector
        own = _Message(self._sample_step(), self._clock.take_timings(), collector.is_due, skips)
        messages = self._exchange.gather(own)
        skipping = [rank for rank, message in enumerate(messages) if message.skips]
        if 0 < len(skipping) < len(messages):
            raise LoopError(f"rank {skipping[0]} skips step {self._index}, but others do not. Skip it on all ranks.")
        if any(message.wants_collection for message in messages):
            collector.collect()
        self._planning = self._planner.submit(self._observe_and_plan, messages)

    def _observe_and_plan(self, messages: Sequence[_Message]) -> Division | None:
        for rank, message in enumerate(messages):
            for timing in message.timings:
                self._observe(rank, timing)
        return self._plan([message.batches for message in messages])

    def _observe(self, rank: int, timing: Timing) -> None:
        """Use a step's times once all ranks have reported them."""
        if timing.step not in self._unmeasured:
            return
        division, timings = self._unmeasured[timing.step]
        timings[rank] = timing
        if len(timings) < self._exchange.world_size:
            return
        del self._unmeasured[timing.step]
        slowest = [max((timings[rank] for rank in ranks), key=_add_times) for ranks in self._state.layout.replicas]
        costs = division.list_costs()
        state = self._state
        state.estimate = state.estimate.observe([_add_times(timing) for timing in slowest], *costs)
        if self._exchange.rank == 0 and all(timing.compute_s for timing in slowest):
            pairs = zip(costs[state.estimate.measure], slowest, strict=True)
            parts = [RankStep(cost, timing.compute_s, timing.loading_s) for cost, timing in pairs]
            state.report.add(parts, is_changed=division.is_changed)

    def _run_passes(self, division: Division) -> Generator[tuple[Any, Callable[[], float]], None, None]:
        """Yield each batch with a function that returns its weight. With `on_load`, first pause after loading."""
        try:
            self._begin_step(skips=False)
            self._is_within_step = True
            if self._state.is_checked:  # the first step is slowed by checks and warm-up
                self._unmeasured[self._index] = division, {}
            weights = division.list_weights(self._replica)
            with self._clock.time_step(self._index):
                batches: Iterator[Any] = (self._load_batch() for _ in weights)
                if self._options.on_load is not None:
                    loaded = list(batches)
                    self._options.on_load(loaded)
                    batches = iter(loaded)
                    yield None, float
                for number, weight in enumerate(weights, 1):
                    yield from self._run_pass(next(batches), weight, is_last=number == len(weights))
            self._is_within_step = False
        except LoopError as error:
            self._failure = error
            raise

    def _load_batch(self) -> Any:
        with self._clock.time_loading():
            upcoming = list(islice(self._requests, 1 + self._prefetch))
            assert self._load is not None
            batch = self._load(upcoming)
            del self._requests[upcoming[0]]
        return batch

    def _run_pass(self, batch: Any, weight: float, *, is_last: bool) -> Iterator[tuple[Any, Callable[[], float]]]:
        is_weight_read = False

        def read_weight() -> float:
            nonlocal is_weight_read
            is_weight_read = True
            return weight * self._backend.weight_scale

        with self._backend.run_pass(is_last=is_last), self._check_pass(is_last=is_last), self._clock.time_pass():
            yield batch, read_weight
        self._state.is_checked = True
        if not is_weight_read and (self._options.split or self._options.tokens is not None):
            raise LoopError("with `split` or `tokens`, batches differ in weight. Multiply each loss by `step.weight`.")

    def _check_pass(self, *, is_last: bool) -> AbstractContextManager[None]:
        layout = self._state.layout
        options = self._options
        model = self._backend.model
        if len(layout.replicas) == 1:
            return nullcontext()
        regroups = options.accumulate > 1 or options.split  # otherwise, the same batches still run at the same time
        if regroups and not self._has_checked_norms:
            check_batch_norms(model, splits=bool(options.split))
            self._has_checked_norms = True
        if self._state.is_checked:
            may_run_more = options.accumulate > 1 and layout.lockstep < len(layout.replicas)
            is_watched = may_run_more and self._state.steps == WATCHED_STEP and not is_last
            return watch_frozen_parameters(model) if is_watched else nullcontext()
        if not regroups:
            everyone = range(self._exchange.world_size)
            return watch_pass(model, everyone, everyone)
        is_shared = options.split or (is_last and options.last_pass_ends_step)
        group = range(len(layout.replicas)) if is_shared else layout.find_group(self._replica)
        lockstep = [rank for replica in group for rank in layout.replicas[replica]]
        return watch_pass(model, layout.replicas[self._replica], lockstep)

    def _end_step(self, division: Division) -> None:
        if self._failure is not None:  # the script has caught it
            raise self._failure
        if self._is_within_step:
            raise LoopError(
                f"rank {self._exchange.rank} has not run all its batches of step {self._index}, so the gradients "
                "were not averaged. Do not break out of `for batch in step`."
            )
        if not self._has_begun_step:
            self._begin_step(skips=True)
            for request in list(islice(self._requests, len(division.parts[self._replica]))):
                del self._requests[request]
        assert self._planning is not None
        self._queue(self._planning.result())
        self._index += 1
        self._state.steps += 1

    def _leave(self) -> None:
        self._load = None  # ends the loader's workers, even if the script keeps a step
        if os.getpid() != self._pid or isinstance(self._failure, RankLeft):  # a forked worker may collect its copy
            return
        self._planner.shutdown()
        reason = LEAVE_TOGETHER if self._failure is None else f"Its error: {self._failure}"
        self._exchange.leave(reason, within_step=self._is_within_step)
        if self._failure is None and self._exchange.world_size > 1:
            self._print(self._state.report.take_lines(self._state.list_speeds()))

    def _print(self, lines: Sequence[str]) -> None:
        for line in lines if self._exchange.rank == 0 else ():
            print(f"balance: {line}", file=sys.stderr, flush=True)


def _resume(passes: Generator[Any, None, None]) -> Generator[Any, None, None]:
    """Return a generator that has not started, which is how a `Step` tells that it is unused."""
    yield from passes


def _add_times(timing: Timing) -> float:
    return timing.compute_s + timing.loading_s if timing.compute_s else 0.0
