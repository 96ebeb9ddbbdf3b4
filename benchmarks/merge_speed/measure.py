"""Process time and memory for merging two fine-tunes of a base, alternating between Ripieno and mergekit."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import Report
from benchmarks.merge_speed import launch, random_checkpoints
from benchmarks.merge_speed.launch import CASES, Case, Timing
from benchmarks.merge_speed.reference_merges import EXACT, find_inexact
from ripieno.trainers.merging import open_source

GB = 1e9
SIZES = {"0.75": (0.75 * GB, 2), "4": (4 * GB, 2)}
"""Model size in bytes and number of repetitions, by part."""

LIMIT_REPETITIONS = 3

ONCE_S = 100
"""A case that takes mergekit longer than this is not repeated."""

SMALL_BYTES, QUICK_BYTES = 0.75 * GB, 0.2 * GB

LOOKED_AT = ("model.layers.0.mlp.up_proj.weight", "model.layers.0.self_attn.q_proj.weight")
"""Tensors that are compared with the exact result."""


def measure(*, quick: bool, part: str = "0.75") -> Report:
    """Run with models of `part` GB.

    The part `limit` compares a uniform merge with a bare loop and with `cp` instead.

    Raises:
        ValueError: The size is not in SIZES.
    """
    if part == "limit":
        return _measure_limit(quick=quick)
    if part not in SIZES:
        raise ValueError(f"{part!r} is not a part of merge_speed; allowed: limit, {', '.join(SIZES)}")
    size, repetitions = (QUICK_BYTES, 1) if quick else SIZES[part]
    settings = {"quick": quick, "model, GB": size / GB, "repetitions": repetitions, "peer": launch.REQUIREMENTS}
    report = Report("merge_speed", settings)
    with TemporaryDirectory(prefix="merge-speed-") as name:
        folder = Path(name)
        random_checkpoints.write(folder, size)
        os.sync()  # otherwise pending writes would slow down the first case
        report.rows += [_row(case, folder, repetitions) for case in CASES]
    return report


def _measure_limit(*, quick: bool) -> Report:
    size = QUICK_BYTES if quick else SMALL_BYTES
    report = Report("merge_speed", {"quick": quick, "model, GB": size / GB, "repetitions": LIMIT_REPETITIONS})
    programs: dict[str, Callable[[Path, Path], Timing]] = {
        "Ripieno": partial(launch.run_ripieno, CASES[0]),
        "bare loop": launch.run_bare,
        "cp": launch.run_copy,
    }
    times: dict[str, list[Timing]] = {program: [] for program in programs}
    with TemporaryDirectory(prefix="merge-speed-") as name:
        folder = Path(name)
        random_checkpoints.write(folder, size)
        os.sync()
        for _ in range(LIMIT_REPETITIONS):
            for program, run in programs.items():
                times[program].append(run(folder, _clear(folder / "merged")))
    fastest = {program: _fastest(found) for program, found in times.items()}
    for program, timing in fastest.items():
        report.rows.append({"program": program, "s": timing.wall_s, "private, MB": timing.private_bytes // 10**6})
    return report


def _row(case: Case, folder: Path, repetitions: int) -> dict[str, Any]:
    timing: list[list[Timing]] = [[], []]
    inexact: list[list[float]] = [[], []]
    for _ in range(repetitions):
        for number, merge in enumerate((launch.run_ripieno, launch.run_mergekit)):
            timing[number].append(merge(case, folder, folder / "merged"))
            inexact[number] = [_measure_inexact_share(case, folder, folder / "merged", steps) for steps in (0, 0.99)]
            shutil.rmtree(folder / "merged")  # otherwise its dirty pages would slow down the next case
        if timing[1][-1].wall_s > ONCE_S:
            break
    ours, peer = map(_fastest, timing)
    return {
        "method": case.method,
        "runs": len(timing[0]),
        "ours, s": ours.wall_s,
        "mergekit, s": peer.wall_s,
        "times faster": peer.wall_s / ours.wall_s,
        "CPU, s": ours.cpu_s,
        "mergekit CPU, s": peer.cpu_s,
        "private, MB": ours.private_bytes // 10**6,
        "mergekit private, MB": peer.private_bytes // 10**6,
        "memory / mergekit": ours.private_bytes / peer.private_bytes,
        "misrounded, %": inexact[0][0],
        "mergekit misrounded, %": inexact[1][0],
        "off by one more ULP, %": inexact[0][1],
        "mergekit off by one more ULP, %": inexact[1][1],
    }


def _measure_inexact_share(case: Case, folder: Path, merged: Path, steps: float) -> float:
    """Measure the share of inexact elements (see `find_inexact`); NaN for a randomized method."""
    if case.method not in EXACT:
        return float("nan")
    sources = [
        open_source(name, folder / name)
        for name in (random_checkpoints.BASE, random_checkpoints.ONE, random_checkpoints.OTHER)
    ]
    result, inexact, count = open_source("merged", merged), 0, 0
    for name in LOOKED_AT:
        exact = EXACT[case.method](*(source.tensor(name).double() for source in sources))
        inexact += int(find_inexact(result.tensor(name), exact, steps).sum())
        count += exact.numel()
    return 100 * inexact / count


def _fastest(times: Iterable[Timing]) -> Timing:
    return min(times, key=lambda timing: timing.wall_s)


def _clear(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    return folder
