"""The steps of a script's model, on the script's thread.

As under DDP, every rank runs every iteration of the loop, and `backward` returns with the mean gradient. Whatever the
loop does with it is therefore equal on all ranks. A skipped rank catches up because its missed iterations load no
batch and do not run the model: the loader and the forward pass repeat their last results.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.ballots import OVERLAP_BYTES, Checksum, Part
from ripieno.orchestrator.core.engine_interfaces import Quorum
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.backward_hooks import BackwardHooks
from ripieno.orchestrator.own_loop.batch_coverage import ExtraWork
from ripieno.orchestrator.own_loop.batch_dealing import Dealer
from ripieno.orchestrator.own_loop.model_tensors import ModelTensors, require_equal
from ripieno.orchestrator.own_loop.rank_connections import Rank
from ripieno.orchestrator.own_loop.registered_state import RegisteredState
from ripieno.orchestrator.own_loop.repeated_outputs import RepeatedOutputs
from ripieno.orchestrator.own_loop.step_exchange import LOGGED, ExchangedModel, StepResult, average_logged
from ripieno.trainers.devices import Stopwatch, wait_for_event
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.quorum_all_reduce import Pass

CHECK_EVERY = 10


class LoopReplica(BackwardHooks):
    """A model that trains with other ranks. Construction waits for them, or for a peer's state. Raises LoopError.

    The script's thread owns all fields. Autograd may run the hooks on another thread, but only while that one waits.

    Attributes:
        passes_seen: The passes over a shared loader that a new rank's script has begun on its way to the current one.
        is_between_passes: A balanced loop is running, but has no batch out, so no backward pass may reach the model.
        is_balanced: A balanced loop is running.
        extra: The micro-batches that this rank must take over before the open step can end.
        describe_part: Returns more metrics for this rank's gradient.
        on_result: Called with each step's result.
    """

    def __init__(self, rank: Rank, module: nn.Module, quorum: Quorum, max_lag: int) -> None:
        self.rank = rank
        self.state = rank.state
        self.tensors = ModelTensors(module)
        super().__init__(module)
        self.registered = RegisteredState(self.tensors.device)
        self.outputs = RepeatedOutputs(self.tensors.device, partial(self._on_gradient, -1))
        self._number = rank.steps.models + 1
        self._settings = f"model {self._number} with the quorum {quorum} and max_lag {max_lag}"
        self._pass: Pass | None = None
        self._gradient = LocalGradient(0)
        self._has_batch: bool | None = None  # None unless a shared loader has just given this iteration's
        self._is_open = self._overlaps = self._has_repeated_hooks = False
        self._is_updated = True
        self._pause = 0
        self._check_at = 0
        self._samples = 0
        self.passes_seen = 0
        self.is_balanced = False
        self.is_between_passes = False
        self.extra: ExtraWork | None = None
        self.describe_part: Callable[[], Mapping[str, float]] = dict
        self.on_result: Callable[[StepResult], None] = lambda result: None
        model = ExchangedModel(self.tensors.layout, self.tensors.device, quorum, max_lag)
        if self.state.is_joining:
            self._join(model)
        else:
            self.dealer = Dealer(self.state.world_size, self.tensors.synchronize(rank.collectives, self._settings))
            self.registered.add(module)
            rank.steps.attach(model, self._copy_buffers())
            seed = str(torch.initial_seed() % 2**32).encode()  # sent last, so that no step begins before all are ready
            self.dealer.seed = int(rank.collectives.run("BackupWorkers", lambda group, ranks: group.broadcast(seed)))

    @property
    def is_repeating(self) -> bool:
        """True if this iteration's gradient is not needed."""
        return self._is_open and (self._pass is None or self._has_batch is False)

    def register(self, item: Any) -> None:
        self.registered.add(item)
        if isinstance(item, torch.optim.Optimizer):
            item.register_step_post_hook(lambda *_: setattr(self, "_is_updated", True))

    def prepare_step(self) -> None:
        """Do what needs the state between an optimizer step and the next batch: copy it, and compare it."""
        state = self.state
        if self._number != self.rank.steps.models:
            raise LoopError("only the latest BackupWorkers can train. Put models that train together into one module.")
        if self._is_open or not self._is_updated:
            return
        if not (optimizers := [item for item in self.registered.objects if isinstance(item, torch.optim.Optimizer)]):
            raise LoopError(
                "BackupWorkers has no optimizer. Pass it after the model, or call model.register(optimizer)."
            )
        self.tensors.require_averaged(optimizers)
        if state.is_joining:
            self.registered.load_again()
        state.is_joining = False
        state.is_training = True
        self._is_updated = False
        if self._pause > self.rank.admissions:
            self._wait_for_device()
            position = self._describe(), self.step, self.epoch, self.dealer, self.metrics, self._check_at
            self.rank.pause(self._pause, partial(self.registered.serialize, position))
        if self.step >= self._check_at:
            self._check_at = self.step + min(max(self.step, 1), CHECK_EVERY)
            checksum = self.tensors.compute_checksum() + self.dealer.iterations + self.dealer.blocks.per_epoch
            if self.step or self._number == 1:  # the previous model may have used this step's number
                state.position.checksum = Checksum(state.position.applied, checksum)

    def begin_batch(self, block: int | None, samples: int) -> bool:
        """Begin an iteration of a shared loader. Return whether its batch has to be loaded."""
        blocks = self.dealer.blocks
        self._open(None if block is None else self.dealer.passes * blocks.per_epoch + block, block in blocks.discarded)
        self._has_batch = block is not None
        self._samples += samples
        self.outputs.rewind()
        return not self.is_repeating

    def begin_part(self, part: Part) -> None:
        """Begin a step with a fixed global batch. Raises LoopError if the script has begun one by itself."""
        if self._is_open:
            raise LoopError(
                "the model was called with gradients outside `for batch in step`. Evaluate it within `torch.no_grad()`."
            )
        self._open(self.state.rank if part.batches else None, part=part)

    def count_samples(self, samples: int) -> None:
        self._samples += samples

    @property
    def is_open(self) -> bool:
        """True from the start of a step until the mean has replaced this rank's gradient."""
        return self._is_open

    @property
    def is_needed(self) -> bool:
        """True while the open step waits for this rank's gradient."""
        return self._pass is not None and not self._pass.dropped

    def finish_step(self) -> None:
        """Offer this rank's gradient, if it has one, and replace it by the mean, unless there is `extra` work."""
        steps = self.rank.steps
        own = self._pass
        self._pass = None
        self.is_between_passes = self.is_balanced
        if own is not None:
            if own.streamed:
                self._stopwatch.stop()
            gradients = [parameter.grad for parameter in self.tensors.parameters]
            own.metrics = own.metrics or self._describe_pass()
            self._wait_for_device()
            self._gradient.metrics = {"backward_s": self._stopwatch.read_s()} if own.streamed else {}
            self._gradient.finish(gradients, self.tensors.get_buffers())
            steps.votes.end(own)
            self._overlaps = self.tensors.size_bytes >= OVERLAP_BYTES and not self._has_repeated_hooks
        self.extra = steps.wait_for_step()
        if self.extra is not None:
            self._begin_extra(self.extra)
            return
        result = steps.take_result()
        self._has_batch = None
        self._gradient = LocalGradient(0)
        self.tensors.apply(result, is_counted=self.state.rank in result.counted)
        self.dealer.commit(result.ranks, result.counted, result.begun)
        self.step += 1
        self._pause = result.pause
        self._is_open = False
        self._is_updated = False
        self.metrics = self.metrics | average_logged(list(result.counted.values()))
        self.logged = {}
        self._samples = 0
        self.on_result(result)

    def _begin_extra(self, extra: ExtraWork) -> None:
        if extra.restarts:
            self.tensors.module.zero_grad()
            self.logged = {}
            self._samples = 0
        self._gradient = LocalGradient(len(self.tensors.parameters))
        self._pass = self.rank.steps.begin_extra(self._gradient, extra)

    def _describe(self) -> list[str]:
        return [self._settings, *(f"{piece.name} of size {piece.size}" for piece in self.tensors.layout.pieces)]

    def _join(self, model: ExchangedModel) -> None:
        rank = self.rank
        rank.steps.attach(model, None)
        self.state.wait(lambda: rank.received is not None, lambda: "")  # the others may be in a long evaluation
        assert rank.received is not None
        position = self.registered.receive(rank.received)
        rank.received = None
        description, self.step, self.epoch, self.dealer, self.metrics, self._check_at = position
        require_equal("its peer", description, f"the new rank {self.state.rank}", self._describe())
        self.registered.add(self.tensors.module)
        with self.state.changed:
            rank.steps.buffers = self._copy_buffers()
            self.state.changed.notify_all()

    def _copy_buffers(self) -> dict[str, Tensor]:
        buffers = {name: buffer.clone() for name, buffer in self.tensors.get_buffers().items()}
        self._wait_for_device()
        return buffers

    def _wait_for_device(self) -> None:
        if self.tensors.device.type != "cpu":
            wait_for_event(torch.accelerator.current_stream(self.tensors.device).record_event())

    def _open(self, batch: int | None, is_retry: bool = False, part: Part | None = None) -> None:
        if not self._is_open:
            self.prepare_step()
            self._is_open = True
            self._gradient = LocalGradient(len(self.tensors.parameters))
            self._pass = self.rank.steps.begin(self._gradient, batch, is_retry, part)

    def _describe_pass(self) -> dict[str, float]:
        metrics = {LOGGED + name: value for name, value in self._read_logged().items()}
        metrics |= {"weight": self.weight, "samples": self._samples}
        return {**metrics, "passes": self.dealer.passes, "iterations": self.dealer.iterations, **self.describe_part()}

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_forward(self, inputs: Any, is_training: bool) -> Any:
        super()._before_forward(inputs, is_training)
        if self.is_between_passes or (not is_training and self._has_batch is None):
            return None
        self._open(self.state.rank)
        if (
            self.is_repeating
            and (outputs := self.outputs.repeat(inputs, is_same_batch=self._has_batch is not None)) is not None
        ):
            return outputs
        self.outputs.clear()
        self._collectives = self.rank.collectives.done
        return None

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_forward(self, inputs: Any, outputs: Any, is_training: bool) -> None:
        super()._after_forward(inputs, outputs, is_training)
        if is_training or self._has_batch is not None:
            # a forward pass with a collective must always run, because the others wait for it
            self.outputs.record(inputs, outputs if self._collectives == self.rank.collectives.done else None)

    def _on_gradient(self, number: int, parameter: Tensor) -> None:
        if self._number != self.rank.steps.models:
            return
        if self.is_between_passes:
            raise LoopError(
                "with BackupWorkers, `balance` needs exactly one backward pass for each batch, within `for batch in "
                "step`. Add up the losses, including any regularizer, and call `backward` once."
            )
        super()._on_gradient(number, parameter)
        self._open(self.state.rank)
        own = self._pass
        gradient = parameter.grad
        if number < 0 or own is None or gradient is None:
            return
        if gradient.is_sparse:
            raise LoopError(f"the gradient of {self.tensors.names[number]} is sparse. Pass sparse=False to its layer.")
        self._has_repeated_hooks |= self._reached[number] > 1
        if self._has_repeated_hooks and own.streamed:
            raise LoopError(
                f"the gradient of {self.tensors.names[number]} changed after it was sent. Pass use_reentrant=False "
                "to activation checkpointing."
            )
        if self._overlaps and self._ends_step and not self._has_repeated_hooks:
            if own.streamed is None:
                self._wait_for_device()  # a rank is late if its kernels are, whenever they were launched
                self._stopwatch = Stopwatch(self.tensors.device)
                self.rank.steps.votes.announce(own, self._describe_pass(), self._gradient)
            self._gradient.publish(number, gradient)

    def _on_end(self) -> None:
        if self._reached:
            self._has_batch = None
            self.outputs.rewind()
        super()._on_end()
