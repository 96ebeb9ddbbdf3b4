"""The timing of a training from inside its loss, which is the one place that Ripieno and a plain loop share.

The training warms up, and then stands still except in the turns that it is given. Both ends speak through files:
the benchmark creates `go-N`, and the training answers with `turn-N`. `turn-0` ends the warm-up, and `end` the turns.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from functools import cache
from itertools import count, repeat
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

TIMING = "GPU_BENCHMARK_TIMING"
POLL_S = 0.01
WARM_UP_STEPS = 20
"""More than a dry run takes, so that only the real training reaches a turn."""


class Timing(NamedTuple):
    """The content of the variable TIMING.

    Attributes:
        batch_size: Passes with another number of samples are probes, and do not count.
        period: Steps in the timed unit. Any span of whole periods holds the work between two units equally often.
        turn_s: The least timed duration of a turn. A quarter of it passes untimed first, for the GPU's clock to rise.
    """

    folder: str
    batch_size: int
    period: int
    turn_s: float


def count_step(model: nn.Module, inputs: Tensor) -> None:
    """Count a training step on the GPU. This blocks between turns, and does nothing in a process that is not timed."""
    timing, steps = _start()
    is_training_on_gpu = model.training and torch.is_grad_enabled() and not inputs.is_cpu
    if timing and is_training_on_gpu and len(inputs) == timing.batch_size:
        next(steps)


@cache
def _start() -> tuple[Timing | None, Iterator[None]]:
    if TIMING not in os.environ:
        return None, iter(())
    timing = Timing(*json.loads(os.environ[TIMING]))
    return timing, _take_turns(timing)


def _take_turns(timing: Timing) -> Iterator[None]:
    """Each `yield` lets one step pass."""
    folder = Path(timing.folder)
    for _ in range(WARM_UP_STEPS + timing.period):
        yield
    _read_clock_s()
    _answer(folder / "turn-0", 0.0)
    for turn in count(1):
        while not (folder / f"go-{turn}").exists():
            if (folder / "end").exists():
                yield from repeat(None)
            time.sleep(POLL_S)
        warm_s = time.perf_counter() + timing.turn_s / 4
        while time.perf_counter() < warm_s:
            yield
        began_s = _read_clock_s()
        steps = 0
        while not steps or steps % timing.period or time.perf_counter() < began_s + timing.turn_s:
            yield
            steps += 1
        _answer(folder / f"turn-{turn}", (_read_clock_s() - began_s) * timing.period / steps)


def _read_clock_s() -> float:
    """Return the time at which the GPU has finished its queued work."""
    torch.accelerator.synchronize()
    return time.perf_counter()


def _answer(file: Path, period_s: float) -> None:
    # The line break tells the reader that the file is complete.
    file.write_text(json.dumps([period_s, torch.accelerator.max_memory_allocated()]) + "\n")
