"""The steps of `balance` for a model whose gradients PyTorch, DeepSpeed or the script averages.

At the start of each step, the ranks exchange their times of earlier steps and their samplers' batches for a later one.
Each then makes the same plan for that step, early enough for the loader's workers to read ahead.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from math import ceil
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.argument_comparison import describe_arguments, require_same_arguments
from ripieno.orchestrator.own_loop.balancing.backends import Backend, Work
from ripieno.orchestrator.own_loop.balancing.layer_order import LayerOrder
from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.model_state import ModelState
from ripieno.orchestrator.own_loop.balancing.rank_exchange import LEAVE_TOGETHER, RankLeft, StoreExchange
from ripieno.orchestrator.own_loop.balancing.rank_layout import build_layout
from ripieno.orchestrator.own_loop.balancing.step_clock import Timing
from ripieno.orchestrator.own_loop.balancing.step_division import (
    Batch,
    Division,
    are_distinct,
    describe_batch,
    keep_step,
)
from ripieno.orchestrator.own_loop.balancing.step_source import StepSource
from ripieno.orchestrator.own_loop.balancing.step_totals import StepTotals
from ripieno.orchestrator.own_loop.loading import data_comparison
from ripieno.orchestrator.own_loop.loading.batch_loading import BatchReader


class _Message(NamedTuple):
    batches: list[Batch]
    timings: list[Timing]
    wants_collection: bool
    skips: bool
    obstacle: str


class StoreSteps(StepSource):
    """The ranks meet in the store of their process group, and a step ends with its last backward pass.

    While a step's passes run, the planning thread owns the speed estimate, the report and the earlier steps' entries
    of `_unmeasured`. The script's thread owns all else.
    """

    def __init__(
        self, loader: DataLoader[Any], backend: Backend, options: Options, state: ModelState, exchange: StoreExchange
    ) -> None:
        super().__init__(loader, backend, options, state)
        self._exchange = exchange
        self._pid = os.getpid()
        self._row = options.start_step * options.accumulate
        self._following = deque[Division]()
        self._unmeasured: dict[int, tuple[Division, dict[int, Timing]]] = {}
        self._planner = ThreadPoolExecutor(1, "planning")
        self._planning: Future[Division | None] | None = None  # set once the ranks have met in the current step
        self._is_within_step = False

    @property
    def is_within_step(self) -> bool:
        return self._is_within_step

    @contextmanager
    def run_epoch(self) -> Iterator[None]:
        try:
            self._start()
            yield
        except LoopError as error:
            self.failure = error
            raise
        finally:
            self._leave()

    def create_order_check(self) -> LayerOrder | None:
        layout = self.state.layout
        is_reordered = self.options.accumulate > 1 and (self.backend.defers_reduction or not self.options.split)
        if not ((is_reordered or self.options.rebatch) and self.backend.is_sharded):
            return None
        group = [rank for replica in layout.find_group(self._replica) for rank in layout.replicas[replica]]
        return LayerOrder(self._exchange, group, self.pin, self.state.layer_events, self.backend)

    def plan_steps(self) -> Iterator[None]:
        while self._following:
            self._choose(self._following.popleft())
            self.totals = StepTotals()
            self._planning = None
            yield
            planning = self._planning or self._meet(skips=True)
            self._queue(planning.result())
            self.index += 1

    def begin_step(self) -> None:
        self._planning = self._meet(skips=False)
        self._choose(self.division)

    def take_work(self) -> Iterator[Work]:
        division = self.division
        is_plain = self.state.keeps_plan
        self._is_within_step = True
        if self.state.findings.steps:  # the first step is slowed by checks and warm-up
            self._unmeasured[self.index] = division, {}
        for number, batch in enumerate(self.planned, 1):
            yield Work(batch, division.weigh(batch), len(self.planned) - number, is_plain)
        self._is_within_step = False
        self.clock.end_step()
        self.state.findings.steps += 1
        self._send_totals()
        if self.totals.has_terms and not self.options.last_pass_ends_step:
            self.totals.read()  # while the store has them

    def note_backward(self, work: Work) -> None:
        super().note_backward(work)
        if work.is_last and self.options.last_pass_ends_step:
            self._send_totals()

    def _send_totals(self) -> None:
        if not self.totals.is_sent:
            self.totals.complete(self._exchange.publish(self.totals.encode()))

    def _choose(self, division: Division) -> None:
        if self.state.keeps_plan or self.state.obstacle:  # the others learn of an obstacle before the first pass
            division = keep_step(division.dealt, self.state.layout)
        self._adopt(division, division.parts[self._replica])

    def _list_following(self) -> Iterator[Batch]:
        return (batch for division in self._following for batch in division.parts[self._replica])

    def _start(self) -> None:
        loader = self.loader
        state = self.state
        is_new = loader not in state.readers
        reader = state.readers.get(loader) or BatchReader(loader)
        steps_ahead = self._agree(1 + ceil(reader.prefetch / self.options.accumulate))
        self._start_reading(reader)  # before the sampler draws its seed, as in DataLoader
        assert loader.batch_sampler is not None
        self._sampled: Iterator[Any] = islice(loader.batch_sampler, self._row, None)
        first = self._exchange.gather([self._sample_step() for _ in range(steps_ahead)])
        if is_new and state.world_size > 1:
            indices = data_comparison.select_samples([batch.indices for step in first[0] for batch in step])
            fingerprints = self._exchange.gather(data_comparison.take_fingerprint(loader, indices))
            if difference := data_comparison.compare_fingerprints(fingerprints, indices):
                raise LoopError(f"{difference}. {data_comparison.SAME_DATA}")
        state.readers[loader] = reader
        dealt = [first[ranks[0]][0] for ranks in state.layout.replicas]
        self._start_rebatching(dealt, self._exchange.gather)
        if not are_distinct(dealt):
            state.say("several ranks get the same batches, so no work is moved; use a DistributedSampler")
        for sampled in zip(*first, strict=True):
            self._queue(self._plan(sampled))

    def _agree(self, steps_ahead: int) -> int:
        """Compare the ranks' arguments, and find their layout. Returns the number of steps to plan ahead."""
        own = describe_arguments(self.loader, self.backend.model, self.options)
        messages = self._exchange.gather((own, self.backend.find_links(), steps_ahead))
        arguments, links, depths = zip(*messages, strict=True)
        require_same_arguments(dict(enumerate(arguments)))
        self.state.adopt(build_layout(links), self.options, self.loader)
        self._replica = self.state.layout.find_replica(self.state.rank)
        return int(max(depths))

    def _sample_step(self) -> list[Batch]:
        rows = self.options.list_rows(self._row)
        self._row += len(rows)
        pairs = zip(rows, self._sampled, strict=False)
        return [describe_batch(indices, self.options, self._replica, row) for row, indices in pairs]

    def _plan(self, sampled: Sequence[list[Batch]]) -> Division | None:
        """Plan a step from each rank's batches, unless the epoch has ended."""
        if not any(sampled):
            return None
        for first, *others in self.state.layout.replicas:
            for rank in others:
                if [batch.indices for batch in sampled[rank]] != [batch.indices for batch in sampled[first]]:
                    raise LoopError(
                        f"ranks {first} and {rank} divide a layer between them, but get different batches. If they "
                        "are tensor-parallel, create the DistributedSampler with the size and rank of the "
                        "data-parallel mesh. Expert parallelism is not supported by `balance`."
                    )
        return self.state.divide([sampled[ranks[0]] for ranks in self.state.layout.replicas], self.options)

    def _queue(self, division: Division | None) -> None:
        if division is not None:
            self._following.append(division)

    def _meet(self, *, skips: bool) -> Future[Division | None]:
        """Meet the other ranks. This is as late as possible, so that they learn if this one leaves the loop."""
        state = self.state
        obstacle = "" if state.findings.is_pinned else state.obstacle
        own = _Message(self._sample_step(), self.clock.take_timings(), state.collector.is_due, skips, obstacle)
        messages = self._exchange.gather(own)
        skipping = [rank for rank, message in enumerate(messages) if message.skips]
        if 0 < len(skipping) < len(messages):
            raise LoopError(f"rank {skipping[0]} skips step {self.index}, but others do not. Skip it on all ranks.")
        if obstacle := next((message.obstacle for message in messages if message.obstacle), ""):
            self.pin(obstacle)
            state.findings.is_pinned = True
        if any(message.wants_collection for message in messages):
            state.collector.collect()
        return self._planner.submit(self._observe_and_plan, messages)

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
        if len(timings) == self.state.world_size:
            del self._unmeasured[timing.step]
            self.state.observe(division, timings)

    def _leave(self) -> None:
        self._read = None  # ends the loader's workers, even if the script keeps a step
        if os.getpid() != self._pid or isinstance(self.failure, RankLeft):  # a forked worker may collect its copy
            return
        self._planner.shutdown()
        if self._is_within_step and not self.totals.is_sent:
            self._exchange.publish({})
        reason = LEAVE_TOGETHER if self.failure is None else f"Its error: {self.failure}"
        self._exchange.leave(reason, within_step=self._is_within_step)
        if self.failure is None:
            self.state.print_report()
