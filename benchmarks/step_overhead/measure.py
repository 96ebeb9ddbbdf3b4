"""Step time beyond the forward and backward passes: Ripieno against torch's DistributedDataParallel over gloo.

In both, n processes each compute a gradient, the gradients are averaged, and SGD with momentum updates everyone's
weights; the final models are compared. Ripieno runs its whole engine on local processes, with quorum `full`, the
journal on and tracking off. `ours` uses the default exchange, which is central on one host; `collective` sets
`train.exchange: collective`, and `bfloat16` also gives up exact sums. `exact` is a bare loop with the arithmetic and
the votes of `collective`, and thus its limit.

overhead = step time - time of forward and backward alone, with n processes running at once on the same cores

All three load batches and read the loss, with the same torch and allocator settings (one thread, determinism, freed
memory kept). DDP overlaps communication with the backward pass and steps the optimizer in every process. Ripieno steps
once in a separate process; its overhead includes journaling each result, computing norms for the quorum, summing in
float64 and seeding each work item.

Windows are interleaved in shuffled order, and all processes stay alive but idle outside their own. `ours / DDP` is the
median of per-repetition ratios, so that background load affects both sides.

That is the part `tasks`. The part `scripts` measures the DDP loop itself with `BackupWorkers` in place of DDP. The
parts `models` and `counts` are in `whole_steps`.
"""

from __future__ import annotations

import random
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import structlog
from safetensors.torch import load_file

from benchmarks.harness import Report
from benchmarks.step_overhead.ddp import MODULES as DDP_MODULES
from benchmarks.step_overhead.ddp import Ddp
from benchmarks.step_overhead.ours import Ours
from benchmarks.step_overhead.scripts import measure_scripts
from benchmarks.step_overhead.task import BATCH_SIZE, WARM_UP, WIDTHS
from benchmarks.step_overhead.whole_steps import count_steps, time_steps
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import WORKER_MODULES, build_base_environment

PROCESSES = (2, 4)
STEPS = {"0.1M": 200, "1M": 80, "10M": 16}  # steps per window
QUICK_STEPS = {"0.1M": 60, "1M": 25, "10M": 6}
REPETITIONS, QUICK_REPETITIONS = 7, 3
SIDES = ("compute", "ddp", "ours", "collective", "bfloat16", "exact")

Windows = Mapping[str, Sequence[float]]  # seconds per step, by system and repetition


class Servers(NamedTuple):
    """The fork server of each system, so that torch is imported twice instead of once per process."""

    ours: ForkServer
    ddp: ForkServer


def measure(*, quick: bool, part: str = "") -> Report:
    if part == "models":
        return time_steps(quick=quick)
    if part == "counts":
        return count_steps()
    if part not in ("", "tasks", "scripts"):
        raise SystemExit(f"step_overhead has no part {part!r}. Its parts: tasks, scripts, models, counts.")
    steps, repetitions = (QUICK_STEPS, QUICK_REPETITIONS) if quick else (STEPS, REPETITIONS)
    settings = {"quick": quick, "repetitions": repetitions, "steps": steps, "batch_size": BATCH_SIZE}
    report = Report("step_overhead", settings)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())  # discard the engine's logs
    environment = build_base_environment(1, get_hash_seed())
    servers = Servers(ForkServer.new(WORKER_MODULES, environment), ForkServer.new(DDP_MODULES, environment))
    if part != "scripts":
        _measure_tasks(report, steps, repetitions, servers)
    if part != "tasks":
        with servers.ddp.acquire():
            for processes in PROCESSES:
                measure_scripts(report, processes, steps, repetitions, servers.ddp)
    return report


def _measure_tasks(report: Report, steps: Mapping[str, int], repetitions: int, servers: Servers) -> None:
    with servers.ours.acquire(), servers.ddp.acquire():
        for processes in PROCESSES:
            for size in WIDTHS:
                windows, difference = _side_by_side(size, processes, steps[size], repetitions, servers)
                report.rows.append(_row(size, processes, windows, difference))


def _side_by_side(size: str, processes: int, steps: int, repetitions: int, servers: Servers) -> tuple[Windows, float]:
    """Return the windows, and the largest relative difference between the two final models' tensors."""
    samples = processes * BATCH_SIZE * (steps + WARM_UP) * repetitions
    windows: dict[str, list[float]] = {side: [] for side in SIDES}
    shuffled = random.Random(processes)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with (
            Ddp(folder, size, processes, samples, servers.ddp) as ddp,
            Ddp(folder, size, processes, samples, servers.ddp) as bare,
            Ours(folder, size, processes, samples, servers.ours) as ours,
            Ours(folder, size, processes, samples, servers.ours, exchange="collective") as collective,
            Ours(
                folder, size, processes, samples, servers.ours, exchange="collective", exchange_dtype="bfloat16"
            ) as half,
        ):
            engines = {"ours": ours, "collective": collective, "bfloat16": half}
            ddp.window("compute", WARM_UP)
            for _ in range(repetitions):
                for side in shuffled.sample(SIDES, len(SIDES)):
                    peer = bare if side == "exact" else ddp
                    windows[side].append(engines[side].window(steps) if side in engines else peer.window(side, steps))
            ddp.save(folder / "ddp.safetensors")
            model_file = ours.finish().model_file
        assert model_file is not None, "the run did not finish"
        expected, actual = load_file(folder / "ddp.safetensors"), load_file(model_file)
    return windows, max(float((actual[key] - expected[key]).norm() / expected[key].norm()) for key in expected)


def _row(size: str, processes: int, windows: Windows, difference: float) -> dict[str, Any]:
    overheads = {
        side: [(step - compute) * 1e3 for step, compute in zip(windows[side], windows["compute"], strict=True)]
        for side in SIDES[1:]
    }
    ratios, collective_ratios, half_ratios = (
        [ours / ddp for ours, ddp in zip(overheads[side], overheads["ddp"], strict=True)] for side in SIDES[2:5]
    )
    over_bare = [ours / bare for ours, bare in zip(overheads["collective"], overheads["exact"], strict=True)]
    return {
        "parameters": size,
        "processes": processes,
        "compute, ms": statistics.median(windows["compute"]) * 1e3,
        "ours, ms": statistics.median(overheads["ours"]),
        "ours, range": _range(overheads["ours"]),
        "DDP, ms": statistics.median(overheads["ddp"]),
        "DDP, range": _range(overheads["ddp"]),
        "ours / DDP": statistics.median(ratios),
        "ours / DDP, range": _range(ratios),
        "collective, ms": statistics.median(overheads["collective"]),
        "collective / DDP": statistics.median(collective_ratios),
        "bare, ms": statistics.median(overheads["exact"]),
        "collective / bare": statistics.median(over_bare),
        "bfloat16 / DDP": statistics.median(half_ratios),
        "difference of models": difference,
    }


def _range(values: Sequence[float]) -> str:
    return f"{min(values):.2f} to {max(values):.2f}"
