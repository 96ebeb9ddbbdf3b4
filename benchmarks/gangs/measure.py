"""A multi-process worker against the same loop under torchrun, DeepSpeed's launcher and Ray Train.

All train `examples/gpt` from the command line, with two single-core processes, AdamW and gradient clipping. Each
repetition runs every system once in shuffled order, and ratios are taken within a repetition. Each trainer is a
separate part of at most ten minutes on two idle cores.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Callable, Mapping
from functools import partial
from statistics import median
from typing import Any, Literal

from benchmarks.gangs import backup_workers, memory
from benchmarks.gangs.launch import Timing, ray_train, ripieno, time_plain_loop
from benchmarks.gangs.settings import BATCH, LOCAL_STEPS, PROCESSES
from benchmarks.harness import Report, describe_range
from examples.gpt.task import Bytes

ENGINES = ("ddp", "fsdp", "deepspeed")
SMALL = {"width": 128, "layers": 4, "heads": 4}
OURS, PLAIN, RAY_TRAIN = "ripieno", "torchrun", "Ray Train"
SYSTEMS: Mapping[tuple[str, str], Callable[[str, Mapping[str, int]], Timing]] = {
    **{(engine, OURS): ripieno for engine in ENGINES},
    **{(engine, PLAIN): partial(time_plain_loop, PLAIN) for engine in ENGINES},
    ("deepspeed", "deepspeed"): partial(time_plain_loop, "deepspeed"),
    ("ddp", RAY_TRAIN): ray_train,
}


def measure(*, quick: bool, part: Literal["", "ddp", "fsdp", "deepspeed", "quorums", "memory"] = "") -> Report:
    """Run one trainer, all (""), "quorums" or "memory". `quick` runs each system once, with 0.8 instead of 10
    million parameters.
    """
    if part == "memory":
        return memory.measure(quick=quick)
    if part == "quorums":
        return backup_workers.measure(quick=quick)
    model, repetitions = (SMALL, 1) if quick else ({}, 3)
    settings = {"quick": quick, "repetitions": repetitions, "local_steps": LOCAL_STEPS, "processes": PROCESSES}
    systems = {cell: start for cell, start in SYSTEMS.items() if part in ("", cell[0])}
    report = Report("gangs", settings)
    timings: dict[tuple[str, str], list[Timing]] = {cell: [] for cell in systems}
    for repetition in range(repetitions):
        for cell in random.Random(repetition).sample(list(systems), len(systems)):
            timings[cell].append(systems[cell](cell[0], model))
            print(json.dumps([*cell, *timings[cell][-1]]), file=sys.stderr, flush=True)
    for (engine, system), found in timings.items():
        ours = timings[engine, OURS]
        row: dict[str, Any] = {"trainer": engine, "started by": system}
        row |= describe_range("start-up, s", [one.start_up_s for one in found])
        row |= describe_range("step, ms", [1000 * one.step_s for one in found])
        row["tokens/s"] = BATCH * Bytes.window / median(one.step_s for one in found)
        if system != OURS:
            row |= describe_range(
                "start-up / baseline", [a.start_up_s / b.start_up_s for a, b in zip(ours, found, strict=True)]
            )
            row |= describe_range("step / baseline", [a.step_s / b.step_s for a, b in zip(ours, found, strict=True)])
        report.rows.append(row)
    return report
