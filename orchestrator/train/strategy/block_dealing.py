"""The data position of a training run: which worker computes which blocks, and which blocks a step has used."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heapreplace
from statistics import median_low
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import Cause, Failure, Result, WorkerAvailability, WorkResult
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.batch_assignment import UNBOUNDED, Span, update_lateness
from ripieno.orchestrator.train.strategy.sync_training_settings import GlobalBatch, SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import Phase, State

WORKERS_FAILED = 3  # the run fails once this many different workers have failed on one block
FAILURES = 8  # or one block has failed this often
LOSSES = 8  # or this many workers were lost on one block, which may be what crashes them
LOST = (Cause.LOST_WORKER, Cause.LOST_NODE)
BLAMELESS_CAUSES = (Cause.PREEMPTED, Cause.CANCELLED, Cause.SILENT)  # the fault of neither the worker nor the block
RETRIED_CAUSES = (*LOST, Cause.PREEMPTED, Cause.TIMEOUT, Cause.BAD_REPLY, Cause.SILENT)


class Share(NamedTuple):
    """One gradient of a global batch: its worker, whether it is that worker's last, and the blocks to load ahead."""

    worker: str
    is_last: bool = True
    upcoming: Sequence[int] = ()


class BlockDealer:
    """Operations on the blocks in a training's state.

    Invariant: without a global batch, a worker is asked at most once per version of the weights.
    """

    def __init__(self, state: State, settings: SyncTrainingSettings) -> None:
        self._state = state
        self._settings = settings

    @property
    def needs_blocks(self) -> bool:
        return self._state.blocks.needs_more(below=self._end)

    @property
    def may_ask(self) -> bool:
        """True if the open round may still give a worker a gradient of its own."""
        return self._state.phase is Phase.GRADIENTS and self._settings.shared is None and self.needs_blocks

    @property
    def _end(self) -> int:
        return self._state.last_block(self._settings.epochs)

    @property
    def _uses_queues(self) -> bool:
        settings = self._settings
        return not (settings.local or settings.shared)

    # -- one gradient per worker --------------------------------------------------------------------------------------

    def iter_unasked(self, idle: WorkerAvailability, can_compute: Callable[[str], bool] = bool) -> Iterable[str]:
        """Iterate lazily over free workers without work in this round. Give each one work before taking the next."""
        state = self._state
        candidates: Iterable[str] = idle.free if state.weights_changed else idle.fresh
        if self._settings.local or self._settings.compression:  # workers have state, so their blocks matter
            candidates = sorted(candidates, key=lambda worker: (worker not in state.in_time, worker))
        # so that a failed block goes to a healthy worker
        trusted_first = sorted(candidates, key=state.suspects.__contains__)
        state.weights_changed = False
        if self._uses_queues:
            unasked = (worker for worker in trusted_first if worker in idle.free and worker not in state.requested)
            trusted_first = self.deal(filter(can_compute, dict.fromkeys(unasked)))
        return (
            worker for worker in trusted_first if worker in idle.free and can_compute(worker) and self.claim(worker)
        )

    def deal(self, workers: Iterable[str]) -> list[str]:
        """Fill these workers' queues, the most reliable one's first. Return them in the order of their next blocks."""
        state = self._state
        queues = state.blocks.queues
        ordered = sorted(
            workers,
            key=lambda name: (name in state.suspects, state.lateness.get(name, 0.0), queues.get(name, [UNBOUNDED])[0]),
        )
        if ordered:
            state.blocks.deal(ordered, state.in_time, self._settings.prefetch + 1, self._settings.workers, self._end)
        return sorted(ordered, key=lambda name: queues[name][0])

    def claim(self, worker: str) -> bool:
        """Mark the worker as asked and return True, if it should get the next blocks."""
        state = self._state
        if worker in state.requested:
            return False
        if not self.needs_blocks:
            state.blocks.release_queues([worker])
            state.weights_changed = True  # reconsider this worker if blocks are released
            return False
        state.requested[worker] = None
        return True

    def take(self, worker: str) -> Sequence[Span]:
        """Assign this worker's next blocks to the next work id."""
        state = self._state
        settings = self._settings
        if self._uses_queues:
            return state.blocks.take_queued(state.next_id, worker)
        return state.blocks.take(state.next_id, settings.local.steps if settings.local else 1, below=self._end)

    # -- a global batch -----------------------------------------------------------------------------------------------

    def divide_global_batch(self, shared: GlobalBatch, members: Sequence[str]) -> list[Share]:
        """Give each gradient to the member of an all-reduce that will finish it first."""
        state = self._state
        exchange = state.exchange
        depth = self._settings.prefetch
        state.batches.num_workers = len(members)
        default_s = min(exchange.gradient_s.values(), default=1.0)
        gradient_s = {worker: max(exchange.gradient_s.get(worker, default_s), 1e-6) for worker in members}
        planned_s = gradient_s
        if depth:  # batches can be loaded ahead only while their assignment stays the same
            usual_s = median_low(gradient_s.values())
            planned_s = {worker: usual_s * max(round(time_s / usual_s), 1) for worker, time_s in gradient_s.items()}
        counts = dict.fromkeys(members, 0)
        chosen: list[str] = []
        ends = sorted((planned_s[worker], rank, worker) for rank, worker in enumerate(members))
        for _ in range(shared.round_up(len(members))):
            _, rank, worker = ends[0]
            chosen.append(worker)
            counts[worker] += 1
            heapreplace(ends, ((counts[worker] + 1) * planned_s[worker], rank, worker))
        for worker in members:
            if not counts[worker]:
                exchange.gradient_s[worker] = 0.9 * gradient_s[worker]  # so that it is eventually timed again
        expected: dict[str, list[int]] = {worker: [] for worker in members}
        for worker, block in zip(chosen * (depth + 1), state.blocks.iter_unassigned(), strict=False):
            expected[worker].append(block)
        shares = []
        for worker in chosen:
            counts[worker] -= 1
            del expected[worker][0]
            shares.append(Share(worker, not counts[worker], expected[worker][:depth]))
        return shares

    # -- results ------------------------------------------------------------------------------------------------------

    def use(self) -> None:
        """Mark the blocks of the counted gradients as used. Those of the other requested ones are discarded."""
        state = self._state
        used = {gradient.work_id: gradient.steps for gradient in state.gradients}
        if self._settings.waits_for_retries:
            for work_id in state.blocks.in_flight:
                if work_id not in used:
                    state.blocks.discard(work_id)
            update_lateness(state.lateness, state.requested, state.in_time)
        state.blocks.use(used)

    def take_failure(self, completed: WorkResult, failure: Failure) -> None:
        """Release the blocks of a gradient that has failed. Raises as `blame`."""
        state = self._state
        worker = completed.work.place.worker
        if completed.work.id not in state.blocks.in_flight:
            return  # its round is over, and the block was already released
        # A worker that comes back computes the same block, so that loading ahead does not change the steps.
        keeper = worker if failure.cause in RETRIED_CAUSES else ""
        self.blame(state.blocks.release(completed.work.id, keeper), completed.result)
        if failure.cause in RETRIED_CAUSES:
            state.requested.pop(worker, None)

    def blame(self, block: int, result: Result) -> None:
        """Count a failure against the worker and the block. Raise RunFailed once the block must be the cause."""
        state = self._state
        failure = result.failure
        if failure is None or failure.cause in BLAMELESS_CAUSES:
            return
        if failure.cause is Cause.UNFIT:
            state.suspects[result.worker] = None
            return
        if failure.cause in LOST:
            state.losses[block] = state.losses.get(block, 0) + 1
            description = f"crashed its worker {LOSSES} times" if state.losses[block] >= LOSSES else ""
        else:
            state.suspects[result.worker] = None
            failed = state.failures.setdefault(block, [])
            failed.append(result.worker)
            exhausted = len(set(failed)) >= WORKERS_FAILED or len(failed) >= FAILURES
            description = f"failed {len(failed)} times" if exhausted else ""
        if description:
            epoch, number = divmod(block, state.blocks.per_epoch)
            reason = f"batch {number} of epoch {epoch} {description}: check its samples"
            raise RunFailed(f"{reason} ({failure.cause}: {failure.message})", traceback=failure.traceback)
