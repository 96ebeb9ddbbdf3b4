"""The CPU time of all processes of `ripieno run`, over that of the same work in Optuna or pfl-research."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from math import nan
from pathlib import Path
from statistics import median

from huggingface_hub import snapshot_download

from benchmarks.harness import Report, describe_range
from benchmarks.shared_work.cases import CASES, FEATURES, GROUPED, OURS, PEER, SHARING_OFF, Case, draw_lengths
from benchmarks.shared_work.launch import PFL, Run, run

REPETITIONS = 3
RUN_ONCE: Mapping[str, Sequence[str]] = {
    "search": (FEATURES, SHARING_OFF),
    "federation": (FEATURES,),
    "head": (FEATURES, SHARING_OFF),
    "lora": (GROUPED, SHARING_OFF),
}
"""The manual remedies and the controls, which run only in the first repetition."""
QUICK_PARTS = ("federation", "head", "lora")


def measure(*, quick: bool, part: str = "", traces: Path | None = None) -> Report:
    """Run the benchmark. `part` is a key of `CASES`, or "" for all; with `quick`, for one case of each kind."""
    if part not in (*CASES, ""):
        raise SystemExit(f"--part is {part}, but must be one of {', '.join(CASES)}")
    repetitions = 1 if quick else REPETITIONS
    settings = {"quick": quick, "repetitions": repetitions, "traces": bool(traces)}
    report = Report("shared_work", {**settings, "Optuna": version("optuna"), "pfl-research": PFL})
    for name in [part] if part else QUICK_PARTS if quick else CASES:
        case = CASES[name].shorten() if quick else CASES[name]
        if case.trained == "adapters":
            case = case._replace(lengths=draw_lengths(case.samples["train"], traces))
        snapshot_download(case.checkpoint, allow_patterns=["*.json", "*.txt", "model.safetensors"])
        seeded = [case._replace(seed=seed) for seed in range(repetitions)]
        once = RUN_ONCE.get(name, ()) if part or not quick else ()
        report.rows += [_measure_attempt(name, seeded)] if case.obstacle else _compare_with_peer(name, seeded, once)
    return report


def _compare_with_peer(name: str, seeded: Sequence[Case], once: Sequence[str]) -> list[dict[str, object]]:
    runs: dict[str, list[Run]] = {system: [] for system in (OURS, PEER, *once)}
    generator = random.Random(name)
    for case in seeded:
        systems = [system for system in runs if not (system in once and runs[system])]
        for system in generator.sample(systems, len(systems)):
            runs[system].append(_run_and_print(name, case, system))
    peer_s = median([one.cpu_s for one in runs[PEER] if not one.failure] or [nan])
    rows: list[dict[str, object]] = []
    for system, own in runs.items():
        failure = next((one.failure for one in own if one.failure), "")
        valid = [] if failure else own
        rows.append(
            {
                "case": name,
                "system": system,
                **describe_range("CPU, s", [one.cpu_s for one in valid]),
                "over the peer": median([one.cpu_s / peer_s for one in valid] or [nan]),
                **describe_range("accuracy, %", [100 * one.accuracy for one in valid]),
                "runs": len(own),
                "failed": failure or "-",
            }
        )
    return rows


def _measure_attempt(name: str, seeded: Sequence[Case]) -> dict[str, object]:
    """Run with and without sharing at once on one core, so that the machine's changing speed affects both alike."""
    core = {max(os.sched_getaffinity(0))}
    with ThreadPoolExecutor(2, initializer=os.sched_setaffinity, initargs=(0, core)) as pool:
        pairs = [[*pool.map(partial(_run_and_print, name, case), (OURS, SHARING_OFF))] for case in seeded]
    failure = next((one.failure for pair in pairs for one in pair if one.failure), "")
    valid = [] if failure else pairs
    return {
        "case": name,
        **describe_range("sharing off, s", [off.cpu_s for _, off in valid]),
        **describe_range("added, %", [100 * (on.cpu_s / off.cpu_s - 1) for on, off in valid]),
        "failed": failure or "-",
    }


def _run_and_print(name: str, case: Case, system: str) -> Run:
    result = run(system, case)
    print(f"{name}, {system}: {result}", file=sys.stderr, flush=True)
    return result
