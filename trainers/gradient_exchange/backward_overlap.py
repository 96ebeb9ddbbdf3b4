"""A gradient on its worker, which the exchange can read while backward is still producing it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from copy import copy
from threading import Condition, RLock

import torch
from torch import Tensor

from ripieno.trainers.devices import wait_for_event
from ripieno.trainers.errors import BackwardTimeout
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS, UNUSED, Layout


class LocalGradient:
    """A gradient that the compute thread writes and the exchange thread reads.

    On an accelerator, `wait` returns when the kernels have run, not when they are queued. A stream that waited for
    them instead could not give up, so a slow GPU would hold up the all-reduce on all members.

    It must not be part of a reference cycle, which would keep its memory until a garbage collection.

    Attributes:
        tensors: Flat gradient of each trainable parameter; None if it is unused or not computed yet.
        flat: After `finish_from`, the vector that `tensors` are views of.
        buffers: The model's buffers after the pass, once it has finished.
        metrics: Metrics that are known only after the pass.
        unread: Scalars of a pass that was counted before its end. They are still on the device.
        verify: Takes this gradient and the values of `unread`, and sets `metrics`. Raises if it must not be used.
        dropped: No step will use this gradient, so its backward pass may stop.
        timeout_s: The time limit of `wait`, or None.
        may_withdraw: `wait` and `check` store an error in `withdrawn` instead of raising it, so that the peers can
            finish the all-reduce. Its result is then invalid.
    """

    def __init__(self, parameters: int) -> None:
        self.tensors: list[Tensor | None] = [None] * parameters
        self.flat: Tensor | None = None
        self.buffers: Tensors = {}
        self.metrics: dict[str, float] = {}
        self.unread: Mapping[str, Scalar] = {}
        self.verify: Callable[[LocalGradient, Mapping[str, float]], None] = lambda gradient, values: None
        self.dropped = False
        self.timeout_s: float | None = None
        self.may_withdraw = False
        self.withdrawn: BaseException | None = None
        self._events: dict[int, torch.Event] = {}  # accelerator events: each tensor's kernels have run
        self._end: torch.Event | None = None  # accelerator event: the whole pass has run
        self._published: list[int] = []
        self._awaited: set[int] = set()  # the gradients that readers still lack
        self._finished = False
        self._error: BaseException | None = None
        self._lock = RLock()  # faster to enter than its condition
        self._changed = Condition(self._lock)

    def finish_from(self, layout: Layout, value: Tensors) -> None:
        """Take over the "gradient" output of a work item, without copying it.

        Raises:
            WeightsMismatch: It belongs to another model.
        """
        layout.require_fits("a gradient", value)
        unused = set(value[UNUSED].tolist()) if UNUSED in value else set()
        self.flat = value[PARAMETERS]
        parts = self.flat.split_with_sizes([piece.size for piece in layout.pieces])
        buffers = {name: tensor for name, tensor in value.items() if name.startswith(BUFFER)}
        self.finish([None if number in unused else part for number, part in enumerate(parts)], buffers)

    def publish(self, parameter: int, tensor: Tensor) -> None:
        """Make one parameter's final gradient available."""
        flat = tensor.flatten()
        if not flat.is_cpu:
            self._events[parameter] = torch.accelerator.current_stream(flat.device).record_event()
        with self._lock:
            self.tensors[parameter] = flat
            self._published.append(parameter)
            if parameter in self._awaited:
                self._awaited.remove(parameter)
                if not self._awaited:  # a reader that woke earlier would only compete with backward for the GIL
                    self._changed.notify_all()

    def finish(self, tensors: Iterable[Tensor | None], buffers: Tensors) -> None:
        """Make everything available that `publish` has not."""
        rest = {n: t.flatten() for n, t in enumerate(tensors) if t is not None and self.tensors[n] is None}
        outputs = (*self.tensors, *rest.values(), *buffers.values(), *self.unread.values())
        if device := next((t.device for t in outputs if isinstance(t, Tensor) and not t.is_cpu), None):
            self._end = torch.accelerator.current_stream(device).record_event()
        with self._changed:
            for number, tensor in rest.items():
                self.tensors[number] = tensor
            self.buffers, self._finished = buffers, True
            self._changed.notify_all()

    def list_unused(self) -> list[int]:
        """Return the indices of the parameters without a gradient, once the pass has finished."""
        return [number for number, tensor in enumerate(self.tensors) if tensor is None]

    def list_published(self) -> list[int]:
        """Return the indices that `publish` was called with, in that order."""
        return list(self._published)

    def fail(self, error: BaseException) -> None:
        """Make readers raise this error."""
        with self._changed:
            self._error = error
            self._changed.notify_all()

    def wait(self, parameters: Iterable[int] | None = None) -> None:
        """Block until these parameters' gradients are final; None: until the whole pass has ended.

        Raises:
            BackwardTimeout: The time ran out. Otherwise whatever the pass raised.
        """
        self._guard(lambda: self._wait(None if parameters is None else list(parameters)))

    def check(self, values: Mapping[str, float]) -> None:
        """Call `verify`."""
        self._guard(lambda: self.verify(self, values))

    def _guard(self, call: Callable[[], None]) -> None:
        try:
            if self.withdrawn is None:
                call()
        except Exception as error:
            if not self.may_withdraw:
                raise
            self.withdrawn = error.with_traceback(None)

    def _wait(self, missing: list[int] | None) -> None:
        def ready() -> bool:
            complete = missing is not None and all(self.tensors[number] is not None for number in missing)
            return complete or self._finished or self._error is not None

        with self._changed:
            self._awaited |= {number for number in missing or () if self.tensors[number] is None}
            is_queued = self._changed.wait_for(ready, self.timeout_s)
            if self._error is not None:
                raise copy(self._error)
        events = [self._end] if missing is None else [self._events.get(n, self._end) for n in missing]
        if not (is_queued and all(wait_for_event(event, self.timeout_s) for event in events if event is not None)):
            raise BackwardTimeout(
                f"the backward pass made no progress for {self.timeout_s:g} s; check the model for hangs"
            )
