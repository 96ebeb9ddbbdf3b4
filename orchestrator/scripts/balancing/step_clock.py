"""A rank's own time in each step, without its waiting for other ranks, and without waiting for the device."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from math import inf
from time import perf_counter
from typing import Any, NamedTuple

import torch
from torch import nn

from ripieno.trainers.devices import wait_for_event

PASS_OVER_FORWARD = 3.0  # a backward pass takes about twice as long as a forward pass


class Timing(NamedTuple):
    """A rank's time in the step with this index. `compute_s` is 0 if it could not be measured.

    Attributes:
        passes_s: The time of each pass from the first on, as far as it is known. In lockstep, it includes waiting.
        tail_s: The time from the last gradient to the end of the all-reduce, if it is measured.
    """

    step: int
    compute_s: float
    loading_s: float
    passes_s: Sequence[float] = ()
    tail_s: float | None = None

    @property
    def busy_s(self) -> float:
        return self.compute_s + self.loading_s if self.compute_s else 0.0


class _HostEvent:
    """The part of `torch.Event` that is used here, for the CPU."""

    def __init__(self) -> None:
        self._time_s = perf_counter()

    def query(self) -> bool:
        return True

    def elapsed_time(self, end: _HostEvent) -> float:
        return (end._time_s - self._time_s) * 1000


@dataclass
class _Intervals:
    step: int
    compute: list[tuple[Any, Any]] = field(default_factory=list)
    until_gradient: list[tuple[Any, Any]] = field(default_factory=list)  # of each pass, if gradients are watched
    loading: list[tuple[Any, Any]] = field(default_factory=list)
    passes: list[tuple[Any, Any]] = field(default_factory=list)  # as a whole, if forward passes are watched
    backward_end: Any = None  # of the latest pass
    is_complete: bool = True

    def list_needed(self) -> list[tuple[Any, Any]]:
        return self.compute + self.loading + self.passes[:-1] + self.list_tail()

    def list_tail(self) -> list[tuple[Any, Any]]:
        return [(end, self.backward_end) for _, end in self.compute[-1:] if self.backward_end is not None]


class StepClock:
    """Records events in the device's stream, and reads them once the device has passed them.

    On an accelerator, loading thus counts only while it leaves the device idle. One of the two `watch` methods
    determines what counts as computation.
    """

    def __init__(self, device: torch.device, *, times_all_reduce: bool = False) -> None:
        self._times_all_reduce = times_all_reduce
        self._device = device
        self._ended = deque[_Intervals]()
        self._current = _Intervals(0)
        self._scale = 1.0
        self._pass_over_first_gradient = inf  # the ratio of their times, in passes that do not communicate
        self._is_in_pass = False
        self._start: Any = None
        self._pass_start: Any = None
        self._end_pass: Callable[[], None] = lambda: None

    @contextmanager
    def watch_gradients(self, parameters: Sequence[nn.Parameter], on_gradient: Callable[[], None]) -> Iterator[None]:
        """Count each pass up to its last gradient, for back ends that communicate only in a step's last pass.

        Only the parameters whose gradients came first and last keep their hooks, until a pass misses one.
        """
        hooks: dict[nn.Parameter, Any] = {}
        reached: list[tuple[nn.Parameter, Any]] = []  # the first and the latest, each with its event

        def record(parameter: nn.Parameter) -> None:
            if self._is_in_pass:
                on_gradient()
                reached[1:] = [(parameter, self._record_event())]
                if self._times_all_reduce:
                    self._time_backward_end()

        def keep_hooks(kept: Iterable[nn.Parameter]) -> None:
            wanted = {parameter for parameter in kept if parameter.requires_grad}
            for parameter in hooks.keys() - wanted:
                hooks.pop(parameter).remove()
            for parameter in wanted - hooks.keys():
                hooks[parameter] = parameter.register_post_accumulate_grad_hook(record)

        def end_pass() -> None:
            if reached:
                self._current.until_gradient.append((self._start, reached[0][1]))
                self._current.compute.append((self._start, reached[-1][1]))
            else:
                self._current.is_complete = False
            keep_hooks([parameter for parameter, _ in reached] if len(reached) > 1 else parameters)
            reached.clear()

        self._end_pass = end_pass
        keep_hooks(parameters)
        try:
            yield
        finally:
            keep_hooks(())

    @contextmanager
    def watch_forward(self, modules: Sequence[nn.Module]) -> Iterator[None]:
        """Count the forward passes of modules, from the arrival of their weights, for back ends that wait often."""

        def begin(*_: object) -> None:
            if self._is_in_pass:
                self._start = self._record_event()

        def end(*_: object) -> None:
            if self._is_in_pass:
                self._current.compute.append((self._start, self._record_event()))

        self._scale = PASS_OVER_FORWARD
        self._end_pass = lambda: self._current.passes.append((self._pass_start, self._record_event()))
        with ExitStack() as hooks:
            for module in modules:
                hooks.enter_context(module.register_forward_pre_hook(torch.compiler.disable(begin)))
                hooks.enter_context(module.register_forward_hook(torch.compiler.disable(end), prepend=True))
            yield

    def begin_step(self, step: int) -> None:
        self._current = _Intervals(step)

    def end_step(self) -> None:
        self._ended.append(self._current)

    @contextmanager
    def time_loading(self) -> Iterator[None]:
        start = self._record_event()
        yield
        self._current.loading.append((start, self._record_event()))

    @contextmanager
    def time_pass(self) -> Iterator[None]:
        self._start = self._record_event()
        self._pass_start = self._start
        self._is_in_pass = True
        try:
            yield
        finally:
            self._is_in_pass = False
        self._end_pass()

    def take_timings(self) -> list[Timing]:
        """Return the steps that the device has completed since the last call."""
        timings = []
        while self._ended and all(end.query() for _, end in self._ended[0].list_needed()):
            step = self._ended.popleft()
            compute_s = self._measure_compute_s(step) if step.is_complete else 0.0
            tail_s = _add_seconds(step.list_tail()) if step.list_tail() else None
            timings.append(Timing(step.step, compute_s, _add_seconds(step.loading), _list_passes_s(step), tail_s))
        return timings

    def read_open_step(self, *, is_at_first_gradient: bool) -> Timing:
        """Wait for the device, and return the time of a step that is still in its last pass.

        Args:
            is_at_first_gradient: Add an estimate for the rest of the backward pass.
        """
        step = self._current
        now = self._record_event()
        wait_for_event(now)
        self._learn_ratio(step.compute, step.until_gradient)
        last_s = _add_seconds([(self._start, now)]) if self._is_in_pass else 0.0
        if is_at_first_gradient:
            last_s *= PASS_OVER_FORWARD if self._pass_over_first_gradient == inf else self._pass_over_first_gradient
        compute_s = _add_seconds(step.compute) + last_s if step.is_complete else 0.0
        return Timing(step.step, compute_s, _add_seconds(step.loading), _list_passes_s(step))

    def _time_backward_end(self) -> None:
        """DDP waits for its all-reduce in a callback of autograd. One that a callback queues runs after that."""

        def record() -> None:
            self._current.backward_end = self._record_event()

        queue = torch.autograd.Variable._execution_engine.queue_callback
        queue(lambda: queue(record))

    def _learn_ratio(self, passes: Sequence[tuple[Any, Any]], until_gradient: Sequence[tuple[Any, Any]]) -> None:
        if first_gradients_s := _add_seconds(until_gradient):
            self._pass_over_first_gradient = _add_seconds(passes) / first_gradients_s

    def _measure_compute_s(self, step: _Intervals) -> float:
        """The last pass may wait for other ranks after its first gradient, as under a blocking communication hook.

        From there on, it therefore counts at most as much as in the other passes.
        """
        if not step.until_gradient:
            return _add_seconds(step.compute) * self._scale
        others_s = _add_seconds(step.compute[:-1])
        self._learn_ratio(step.compute[:-1], step.until_gradient[:-1])
        expected_s = _add_seconds(step.until_gradient[-1:]) * self._pass_over_first_gradient
        return others_s + min(_add_seconds(step.compute[-1:]), expected_s)

    def _record_event(self) -> Any:
        if self._device.type == "cpu":
            return _HostEvent()
        module = torch.get_device_module(self._device)
        event = module.Event(enable_timing=True)
        event.record(module.current_stream(self._device))
        return event


def _list_passes_s(step: _Intervals) -> list[float]:
    """A whole last pass includes the step's reduction, and maybe its update."""
    intervals = step.compute if step.until_gradient else step.passes[:-1]
    return [_add_seconds([interval]) for interval in intervals if step.is_complete]


def _add_seconds(intervals: Iterable[tuple[Any, Any]]) -> float:
    return float(sum(start.elapsed_time(end) for start, end in intervals)) / 1000
