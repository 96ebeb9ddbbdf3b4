"""The comparison and the copying of a script's training state, which happen between its iterations."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from ripieno._shared.ballots import Checksum
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.ranks.replica_comparison import identify_machine, measure_movement, sum_tensors
from ripieno.orchestrator.scripts.replica.model_tensors import ModelTensors
from ripieno.orchestrator.scripts.replica.random_generators import RandomGenerators
from ripieno.orchestrator.scripts.replica.registered_state import RegisteredState

CHECK_EVERY = 10
MAX_LOCAL_BYTES = 1 << 20


class Progress(NamedTuple):
    """The part of a `ReplicaState` that a new rank copies besides the registered objects."""

    check_at: int
    order: list[int]
    start: Sequence[float]
    local_states: dict[int, bytes]


class ReplicaState:
    """The registered objects of a replica. The script's thread owns all fields.

    Attributes:
        shared: The objects that are equal on all ranks.
        local: Those that are this rank's own.
        local_states: The latest state of each rank's own objects.
        check_at: The step after which the next checksum is due.
        start: The projections of the initial weights.
    """

    def __init__(self, device: torch.device) -> None:
        self.shared = RegisteredState(device)
        self.local = RegisteredState(device)
        self.local_states: dict[int, bytes] = {}
        self.generators = RandomGenerators(device)
        self.check_at = 0
        self.start: Sequence[float] = ()
        self._machine = identify_machine(device)
        self._device = device
        self._order: list[int] = []  # the optimizers, in the order of their first steps
        self._updates: set[int] = set()  # those that have stepped since the latest step or iteration

    @property
    def optimizers(self) -> list[Optimizer]:
        return [item for item in self.shared.objects if isinstance(item, Optimizer)]

    def register(self, item: Any) -> None:
        if type(item).__name__ == "AcceleratedOptimizer":  # it has no hooks of its own
            item = item.optimizer
        if any(item is other for other in self.shared.objects):
            return
        number = len(self.shared.objects)
        self.shared.add(item)
        if isinstance(item, Optimizer):
            item.register_step_post_hook(lambda *_: self._note_update(number))
        if isinstance(item, torch.amp.GradScaler):  # it has no state until then, and a first step may be empty
            item.scale(torch.zeros((), device=self._device))

    def register_local(self, item: Any) -> None:
        with self.generators.watch_restoring():
            self.local.add(item)

    def is_updated(self, *, is_new_iteration: bool) -> bool:
        """Return whether an iteration's updates are complete. Without a loader to tell, its last optimizer does."""
        return bool(self._updates) and (is_new_iteration or self._order[-1] in self._updates)

    def forget_updates(self) -> None:
        self._updates.clear()

    def get_progress(self) -> Progress:
        return Progress(self.check_at, self._order, self.start, self.local_states)

    def set_progress(self, progress: Progress, rank: int) -> None:
        self.check_at = progress.check_at
        self._order = progress.order
        self.start = progress.start
        self.local_states = progress.local_states
        if rank in self.local_states:
            self.local.decode(self.local_states[rank])

    def encode_local(self) -> bytes:
        """Return this rank's own state, which travels to all others. Raises LoopError if it is too large for that."""
        message = self.local.encode() if self.local.objects else b""
        if len(message) > MAX_LOCAL_BYTES:
            raise LoopError(
                f"the state from `register_local` has {len(message):,} bytes, but at most {MAX_LOCAL_BYTES:,} can be "
                "sent in every step. Register a position or a seed instead of the data."
            )
        return message

    def schedule_check(self, step: int) -> None:
        self.check_at = step + min(max(step, 1), CHECK_EVERY)

    def compute_checksum(self, tensors: ModelTensors, step: int, batches: int, *, is_mixed: bool) -> Checksum:
        modules = (item for item in self.shared.objects if isinstance(item, nn.Module))
        groups = (group for optimizer in self.optimizers for group in optimizer.param_groups)
        movement, rounding = measure_movement(tensors.parameters, self.start) if is_mixed else ((), 0.0)
        return Checksum(
            step=step,
            weights=sum_tensors(tensors.parameters),
            frozen=sum_tensors(tensors.list_frozen().values()),
            other_modules=sum_tensors(parameter for module in modules for parameter in module.parameters()),
            batches=batches,
            rates=repr([group.get("lr") for group in groups if isinstance(group.get("lr"), float)][:2]),
            machine=self._machine,
            movement=movement,
            rounding=rounding,
        )

    def list_risks(self) -> Iterator[str]:
        """Yield what would keep a new rank from taking over this state. Call it after the first update."""
        for registered in (self.shared, self.local):
            if problem := registered.find_uncopyable():
                yield f"{problem}. Keep only values and tensors in it"
        schedulers = [item for item in self.shared.objects if hasattr(item, "optimizer") or hasattr(item, "scheduler")]
        if not schedulers and any(hasattr(optimizer.step, "_wrapped_by_lr_sched") for optimizer in self.optimizers):
            yield "the optimizer's scheduler is not registered. Pass it to BackupWorkers"

    def _note_update(self, number: int) -> None:
        self._updates.add(number)
        if number not in self._order:
            self._order.append(number)
