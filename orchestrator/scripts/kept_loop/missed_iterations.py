"""How a skipped rank gets through the iterations that it has missed.

Under `balance`, `catch_up` and the libraries' trainers, their body does not run. Otherwise it runs, and the forward
pass is deferred; see `deferred_outputs`. That saves time only if the script seldom reads the outputs, and is right only
if the forward pass changes nothing else. The first steps rehearse both with real outputs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_map_only

from ripieno.orchestrator.scripts.introspection import deferred_outputs
from ripieno.orchestrator.scripts.introspection.deferred_outputs import Call, Output, Tape, is_deferrable
from ripieno.orchestrator.scripts.kept_loop.forward_effects import ForwardEffects
from ripieno.orchestrator.scripts.replica.loop_interface import Loop
from ripieno.orchestrator.scripts.replica.loop_replica import LoopReplica
from ripieno.orchestrator.scripts.replica.skip_status import REHEARSED_STEPS, WATCHED_STEP
from ripieno.orchestrator.scripts.script_lines import find_line

MAX_SHAPES = 16
SKIP_THE_BODY = "a skipped rank would have to run the model. Iterate with `balance`, or pass `catch_up` to `share`"


class KeptLoop(Loop):
    """The loop of a script that uses neither `balance` nor `catch_up`. The script's thread owns all fields."""

    runs_body = True

    def __init__(self, replica: LoopReplica) -> None:
        self._replica = replica
        self._skipping = replica.skipping
        self._tensors = replica.tensors
        self._collectives = 0  # those that were done when the latest forward pass began
        self._tape: Tape | None = None
        self._earlier: deque[ref[Tape]] = deque(maxlen=REHEARSED_STEPS)
        self._readings: deque[int] = deque(maxlen=REHEARSED_STEPS)  # the latest steps in which a value was read
        self._effects: ForwardEffects | None = None
        self._has_seen_backward = False
        self._line = ""  # of the latest rehearsed forward pass
        self._shapes: dict[Hashable, Any] = {}  # by `_describe_inputs`: outputs that take no memory

    @property
    def needs_batch(self) -> bool:
        return self._skipping.is_rehearsing or not self._skipping.is_cheap

    def note_open_step(self) -> None:
        if self._tape is not None:
            self._tape.is_closed = True
            self._earlier.append(ref(self._tape))
            self._tape = None
        if len(self._earlier) == REHEARSED_STEPS and all(tape() is not None for tape in self._earlier):
            self.note_obstacle(f"the loop keeps what it computes from the output at {self._line}")
        if self._effects is not None and (module := self._effects.find_kept_activation()):
            self.note_obstacle(f"a hook keeps an activation of `{module}` at {self._line}")
        self._effects = None
        if self._skipping.steps == REHEARSED_STEPS + 1:
            self._earlier.clear()
            deferred_outputs.release_real_outputs()

    def begin_forward(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        forward = Call(function, args, kwargs)
        self._collectives = self._replica.rank.collectives.done
        if self._skipping.is_rehearsing:
            self._line = find_line()
            if any(tensor.requires_grad or isinstance(tensor, Output) for tensor in forward.tensors):
                self.note_obstacle(f"the model's input at {self._line} has a graph")
            if not self._skipping.is_cheap:
                deferred_outputs.release_real_outputs()
            if self._skipping.steps == WATCHED_STEP and self._effects is None:
                self._effects = ForwardEffects(self._tensors, (args, kwargs))
            return None
        if not (self._replica.is_missed and self._skipping.is_cheap):
            return None
        shapes = self._shapes.get(self._describe_inputs(forward))
        if shapes is None:
            return None
        fillers = tree_map_only(Tensor, torch.clone, shapes)
        return self._get_tape().add(forward._replace(function=partial(self._run_later, forward.function)), fillers)

    def end_forward(self, function: Callable[..., Any], args: Any, kwargs: Any, outputs: Any) -> None:
        forward = Call(function, args, kwargs)
        if self._collectives != self._replica.rank.collectives.done:
            self.note_obstacle(f"the forward pass calls a collective at {self._replica.state.collective_line}")
        if self._effects is not None and not self._effects.is_finished:
            self._check_effects(self._effects, outputs)
        if not (self._skipping.is_cheap and (self._replica.is_missed or self._skipping.is_rehearsing)):
            return
        if not is_deferrable(outputs):
            self.note_obstacle(f"the model's output at {find_line()} has more than floating-point tensors")
            return
        if len(self._shapes) >= MAX_SHAPES:
            del self._shapes[next(iter(self._shapes))]
        if (key := self._describe_inputs(forward)) is not None:
            self._shapes[key] = tree_map_only(Tensor, _shrink, outputs)
        if self._skipping.is_rehearsing:
            self._get_tape().add(forward, outputs)

    def end_backward(self) -> None:
        if self._skipping.is_rehearsing and deferred_outputs.compiled["has_output"]:
            self.note_obstacle(f"a compiled function uses the model's output from {self._line}")
        if self._skipping.is_rehearsing and not self._has_seen_backward:
            where = f"the wrapped model's output at {self._line}" if self._line else "a call of the wrapped model"
            self.note_obstacle(f"the loss cannot be traced to {where}")
        self._has_seen_backward = False

    # -- for the tapes ------------------------------------------------------------------------------------------------

    def note_obstacle(self, reason: str, remedy: str = SKIP_THE_BODY) -> None:
        if self._replica.loop is self:
            self._skipping.discourage(f"{reason}, so {remedy}")

    def note_reading(self) -> None:
        if self._skipping.steps not in self._readings:
            self._readings.append(self._skipping.steps)
        if len(self._readings) == REHEARSED_STEPS and self._skipping.steps - self._readings[0] < REHEARSED_STEPS:
            remedy = f"{SKIP_THE_BODY}; or get a value for logging from `model.mean`"
            self.note_obstacle(f"{find_line()} reads the model's output or the loss in every step", remedy)

    def begin_backward(self) -> None:
        self._replica.open_step()
        self._has_seen_backward = True

    def skip_backward(self) -> None:
        self._replica.anchor.backward()

    # -----------------------------------------------------------------------------------------------------------------

    def _check_effects(self, effects: ForwardEffects, outputs: Any) -> None:
        effects.finish(outputs)
        if effects.change:
            self.note_obstacle(f"{effects.change} at {self._line}")

    def _get_tape(self) -> Tape:
        self._tape = self._tape or Tape(self, self._tensors.device, is_real=self._skipping.is_rehearsing)
        return self._tape

    def _describe_inputs(self, forward: Call) -> Hashable | None:
        """Return what the shapes of the outputs depend on, or None if that is unknown."""
        leaves, structure = tree_flatten((forward.args, forward.kwargs))
        described: list[Hashable] = [self._tensors.module.training, str(structure)]
        for leaf in leaves:
            if type(leaf) is Tensor and not leaf.requires_grad and not leaf.is_nested:
                described.append((leaf.shape, leaf.dtype))
            elif isinstance(leaf, int | float | str | None):
                described.append(leaf)
            else:
                return None
        return tuple(described)

    def _run_later(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a deferred forward pass. The buffers stay those of the latest step, as on all other ranks."""
        buffers = {name: buffer.clone() for name, buffer in self._tensors.get_buffers().items()}
        outputs = forward(*args, **kwargs)
        self._tensors.set_buffers(buffers)
        return outputs


def _shrink(tensor: Tensor) -> Tensor:
    """Return a tensor like this one that repeats its first element, which the script's functions will accept."""
    first = tensor.detach().flatten()[:1].sum()
    return first.to(tensor.dtype).expand(tensor.shape).requires_grad_(tensor.requires_grad)
