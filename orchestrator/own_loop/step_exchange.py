"""A rank's side of the quorum all-reduce, between the script's thread and the exchange thread.

The exchange thread takes part in every step, and queues the results. The script's thread applies them in order.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from math import inf
from time import perf_counter
from typing import Any, NamedTuple

import torch

from ripieno.orchestrator.core.engine_interfaces import Quorum
from ripieno.orchestrator.core.event_and_action_types import ClosedRound, Decision
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.rank_state import RankState, format_ranks
from ripieno.orchestrator.own_loop.step_rules import StepRules
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import MeanGradient, average
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.gradient_exchange.quorum_all_reduce import Counted, Pass, QuorumAllReduce
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import Layout

POLL_S = (0.001, 0.1)
LOGGED = "logged."
MAX_RECORDS = 10_000


class ExchangedModel(NamedTuple):
    """The settings of the model whose gradients are averaged."""

    layout: Layout
    device: torch.device
    quorum: Quorum
    max_lag: int


class StepResult(NamedTuple):
    """A step, equal on all ranks.

    Attributes:
        buffers: All buffers after the step.
        counted: The metrics of each rank whose gradient was used.
        begun: The ranks that were not still catching up.
        pause: The number of the latest admission of new ranks that the engine has asked for.
        copied: The end of the copy, if this rank has moved the gradient to host memory.
    """

    mean: MeanGradient
    buffers: Tensors
    ranks: Sequence[int]
    counted: Mapping[int, Mapping[str, float]]
    begun: Sequence[int]
    pause: int
    copied: torch.Event | None


class StepRecord(NamedTuple):
    """A step for the engine's journal, with times by `perf_counter`."""

    closed: ClosedRound
    decision: Decision
    ranks: Sequence[int]
    counted: Counted
    late: Counted


def average_logged(counted: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the mean of each value from `BackupWorkers.log`, weighted like the gradients."""
    means = {}
    for name in sorted({name for metrics in counted for name in metrics if name.startswith(LOGGED)}):
        if pairs := [
            (metrics[name], metrics["weight"]) for metrics in counted if name in metrics and metrics["weight"]
        ]:
            total = sum(weight for _, weight in pairs)
            means[name.removeprefix(LOGGED)] = sum(value * weight for value, weight in pairs) / total
    return means


class StepExchange:
    """The steps of one rank, across process groups.

    Attributes:
        models: The number of models that the script has wrapped. Only the latest, `model`, can train.
        buffers: Its buffers after the latest committed step; None until a new rank has them.
        committed: The steps whose all-reduce has ended.
        results: Those that the script's thread has not applied yet.
    """

    model: ExchangedModel

    def __init__(self, state: RankState) -> None:
        self._state, self.models, self.committed = state, 0, 0
        self.buffers: Tensors | None = None
        self.results, self.records = deque[StepResult](), deque[StepRecord](maxlen=MAX_RECORDS)
        self.votes = QuorumAllReduce(Group(torch.device("cpu")), changed=state.changed)
        self._pass, self._gradient = Pass(0, 1, 0.0, False, inf), LocalGradient(0)
        self._unconfirmed: StepResult | None = None
        self._spare = deque[torch.Tensor](maxlen=1)
        self._ranks: Sequence[int] = ()
        self._checksums: dict[float, tuple[int, float]] = {}
        self._ended, self._applied_s, self._gap_s, self._began_s = "", 0.0, 0.0, inf

    @cached_property
    def stream(self) -> Any:
        return torch.get_device_module(self.model.device).Stream(priority=-1)

    # -- the script's thread ----------------------------------------------------------------------------------------

    def attach(self, model: ExchangedModel, buffers: Tensors | None) -> None:
        with self._state.changed:
            self.model, self.buffers, self.models = model, buffers, self.models + 1
            self._state.changed.notify_all()

    def begin(self, gradient: LocalGradient, batch: int | None, is_retry: bool) -> Pass | None:
        """Begin the script's next step. Return its pass, or None if it has no batch or the others did not wait."""
        state, now_s = self._state, perf_counter()
        with state.changed:
            gap_s = now_s - (self._applied_s or now_s)  # the optimizer step, and whatever else the loop does
            state.note["gap_s"], self._gap_s, own = min(gap_s, self._gap_s), gap_s, self._pass
            if self.results:
                return None
            state.note["begun"], self._began_s = own.step, now_s
            state.changed.notify_all()
            if batch is None or own.dropped:
                own.dropped, state.note["idle"] = True, own.step * (batch is None)
                self.votes.adopt(None)
                return None
            own.batch, own.is_retry, self._gradient = batch, is_retry, gradient
            self.votes.begin(own)
            own.started_s = now_s - max(0.0, state.note["gap_s"] - self._get_usual_gap_s())
            return own

    def take_result(self) -> StepResult:
        """Wait for the script's current step. Raises LoopError."""
        state = self._state
        step = state.note["submitted"] = state.note["applied"] + 1

        def describe() -> str:
            behind = [rank for rank, note in self._list_notes() if note["submitted"] < step]
            return f"{format_ranks(behind) if behind else 'the all-reduce'} in step {step:.0f}"

        with state.changed:
            state.wait(lambda: self.results or self._ended, describe)
            if not self.results:
                raise LoopError(
                    f"step {step:.0f} failed, because {self._ended.rstrip('.')}. All ranks must take equally many "
                    "steps. To continue without a lost rank, start the script with `ripieno run`."
                )
            state.note["applied"], self._applied_s = step, perf_counter()
            return self.results.popleft()

    def list_skipping(self) -> list[int]:
        own = self._state.note
        return [
            rank
            for rank, note in self._list_notes()
            if note["submitted"] > own["applied"] and note["collectives"] < own["collectives"]
        ]

    # -- the exchange thread ----------------------------------------------------------------------------------------

    def disconnect(self) -> None:
        """Take the open step's pass away from the current group."""
        self.votes.adopt(None)
        self.votes = QuorumAllReduce(Group(torch.device("cpu")), self.votes, self._state.changed)

    def end(self, reason: str) -> None:
        with self._state.changed:
            self._ended = reason
            self._state.changed.notify_all()

    def advance_to(self, step: int, *, is_new: bool = False) -> None:
        """Commit a step that has been confirmed, here or on another rank. A new rank only takes its number."""
        if is_new:
            self._state.note["applied"] = step
        elif step == self.committed:
            return
        else:
            assert self._unconfirmed is not None
            self.results.append(self._unconfirmed)
            self.buffers, self._unconfirmed = self._unconfirmed.buffers, None
        self.committed, self._began_s = step, inf
        self._pass, self._gradient = Pass(0, step + 1, 0.0, False, inf), LocalGradient(0)
        self._state.changed.notify_all()

    def run(self, group: Group, ranks: Sequence[int], require_current: Callable[[], None]) -> None:
        """Take steps until the group fails. `require_current` raises once this thread has been abandoned."""
        state, rules = self._state, None
        with state.changed:
            state.changed.wait_for(lambda: self.buffers is not None)
            require_current()
            votes = self.votes = QuorumAllReduce(group, self.votes, state.changed)
            votes.note, self._ranks = state.note, ranks
        while True:
            step, lagging = self.committed + 1, self._wait_for_first_rank(votes, require_current)
            if rules is None or rules.quorum is not self.model.quorum:
                rules = StepRules(self.model.quorum, ranks, lambda text: None if group.rank else state.warn(text))
            decision, rule = rules.decide(step, votes.ballots, lagging)
            reduce = partial(self._average, votes, rules, require_current)
            if not (counted := votes.reduce(rule, group.size, reduce, confirms=True)):
                reduce(counted)  # every rank that had a batch is lost
                group.gather(b"")
            with state.changed:
                require_current()
                self.advance_to(step)
                gap_s, late, votes.late = self._get_usual_gap_s(), votes.late, []
                times_s = votes.opened_s - gap_s, votes.met_s - gap_s, perf_counter()  # the gap counts as tail
                busy = max(1, sum(ballot.note.get("idle") != step for ballot in votes.ballots))
                closed = ClosedRound(step, *times_s, min(decision.wait_for, busy), busy, busy, len(counted))
                self.records.append(StepRecord(closed, decision, ranks, counted, late))
                state.note.update(rules.record(closed, counted, late))

    def _list_notes(self) -> list[tuple[int, Mapping[str, float]]]:
        return [(rank, ballot.note) for rank, ballot in zip(self._ranks, self.votes.ballots, strict=False)]

    def _get_usual_gap_s(self) -> float:
        return min((ballot.note["gap_s"] for ballot in self.votes.ballots), default=0.0)

    def _wait_for_first_rank(self, votes: QuorumAllReduce, require_current: Callable[[], None]) -> list[int]:
        """Start a step's clock when a rank begins it, so that an evaluation between steps makes nobody late.

        Return the ranks for which it had to wait longer, because their queues of results were full.
        """
        state, step, since_s, waited_for = self._state, self.committed + 1, perf_counter(), list[int]()
        while True:
            idle_s = perf_counter() - since_s
            poll_s = min(max(self._get_usual_gap_s() - idle_s, idle_s / 2, POLL_S[0]), POLL_S[1])
            with state.changed:
                state.changed.wait_for(lambda: state.note["begun"] == step, poll_s)
                require_current()
                votes.open_step(step)
                votes.opened_s = self._pass.opened_s = max(since_s, min(votes.opened_s, self._began_s))
                votes.adopt(self._pass)
            votes.poll(0)
            self._compare_checksums(notes := self._list_notes())
            if any(note["begun"] == step for _, note in notes):
                if not (lagging := [rank for rank, note in notes if step - note["applied"] > self.model.max_lag]):
                    return waited_for
                waited_for = lagging

    def _compare_checksums(self, notes: Sequence[tuple[int, Mapping[str, float]]]) -> None:
        for rank, note in (item for item in notes if "checksum" in item[1]):
            first, checksum = self._checksums.setdefault(note["checked"], (rank, note["checksum"]))
            if checksum != note["checksum"]:
                self._state.fail(
                    f"the weights or batch counts of {format_ranks((first, rank))} differ after step "
                    f"{note['checked']:.0f}. Every rank must make the same update: do not let it depend on the rank, "
                    "on its loss or on random numbers, and pass all state that it uses to BackupWorkers."
                )
        while len(self._checksums) > self.model.max_lag + 2:
            del self._checksums[min(self._checksums)]

    def _allocate(self, size: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return memory for a mean. On the CPU, reuse that of one which the script has dropped, to save page faults."""
        if device.type != "cpu":
            return torch.empty(size, dtype=dtype, device=device)
        with self._state.changed:
            memory = self._spare.pop() if self._spare else None
        if memory is None or len(memory) != size * dtype.itemsize:
            memory = torch.empty(size * dtype.itemsize, dtype=torch.uint8)
        weakref.finalize(array := memory.numpy(), self._spare.append, memory).atexit = False
        return torch.from_numpy(array).view(dtype)

    def _average(
        self, votes: QuorumAllReduce, rules: StepRules, require_current: Callable[[], None], counted: Counted
    ) -> None:
        with self._state.changed:
            require_current()
            ranks, notes, step = self._ranks, self._list_notes(), self.committed + 1
            (layout, device, _, _), before, group = self.model, self.buffers or {}, votes.group
            own = {position: self._gradient for position, (member, _) in enumerate(counted) if member == group.rank}
        self._compare_checksums(notes)
        for position, gradient in own.items():
            gradient.timeout_s = rules.choose_stall_s(counted[position][1]) if len(counted) > 1 else None
        out = self._allocate(sum(piece.size for piece in layout.pieces), layout.dtype, device)
        equal, weights = [1.0] * len(counted), [gradient.metrics["weight"] for _, gradient in counted]
        if counted:
            mean = average(layout, before, own, weights if any(weights) else equal, equal, group, out=out)
        else:
            mean = MeanGradient(out.zero_(), {}, frozenset(), {})
        buffers = {**before, **{name: buffer.to(device, copy=True) for name, buffer in mean.buffers.items()}}
        copied = None
        if device.type != "cpu":
            self.stream.synchronize()
            if self.results:  # a backlog must not fill the GPU
                mean, copied = mean._replace(gradient=out.to("cpu", non_blocking=True)), self.stream.record_event()
        metrics = {ranks[member]: gradient.metrics for member, gradient in counted}
        begun, pause = [rank for rank, note in notes if note["begun"] == step], max(note["pause"] for _, note in notes)
        with self._state.changed:
            require_current()
            self._unconfirmed = StepResult(mean, buffers, ranks, metrics, begun, int(pause), copied)
