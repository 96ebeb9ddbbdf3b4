"""Training across hosts: Ripieno beside DDP over gloo and torchft, on network namespaces with 1 Gbit/s links.

Four hosts have a worker each; a fifth has Ray's head and Ripieno's engine. All systems train the same MLP of 10 million
parameters by AdamW. Compute is 0.5 s of sleep, spread over the layers, a third in forward and the rest in backward. The
optimizer, the exchange and the kernel's network stack are real, and all hosts share the machine's cores for them.

Every system logs each committed step, and the links' byte counters are read then. Systems take turns in shuffled order;
figures are medians over their trials. Parts, of which `--part` takes one or several, separated by commas:

    step       equal workers: step time, bytes, peak memory. Engine traffic includes Ray's own on the head's link.
    straggler  one host computes three times as long: samples per second that steps used.
    faults     all processes of a host get SIGSTOP, later SIGKILL, halfway through an exchange: time to the next step.
    unlimited  the step of equal workers on links without a rate limit.
    bytes      the busiest link at 2 and 8 hosts, and with two workers a host.
    memory     the engine's peak resident set over a whole run, at 1 and 50 million parameters.
    peers      torchft and Ripieno's central exchange, in the parts step, straggler and faults.
    own_loop   a script with `ripieno.distributed` under `ripieno run`, in the same three parts; and the next part.
    own_loop_variants  step time and bytes of a script that is compiled, is in bfloat16 or accumulates; two trials.
    simulate   `ripieno simulate` against the parts step and straggler.
    projection `ripieno simulate` for larger clusters, which needs no hosts.

`--quick` has one trial of fewer steps. Its default parts are step, straggler, faults and simulate.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import nan
from statistics import median
from typing import Any, NamedTuple

import psutil

from benchmarks.harness import Report
from benchmarks.multi_node import baselines, simulator_accuracy
from benchmarks.multi_node.fault_scenario import (
    ENGINE,
    ERROR,
    FREEZE,
    KILL,
    LINK,
    MEMORY,
    SAMPLES,
    SLOW_SAMPLES,
    SLOWDOWN,
    STEP,
    Lengths,
    Metrics,
    run_trial,
)
from benchmarks.multi_node.launch import ALONE, DDP, OVERLAPPED, TORCHFT, Cluster, Job
from benchmarks.multi_node.script_variants import measure_variants
from benchmarks.multi_node.simulator_accuracy import Case
from benchmarks.multi_node.training_monitor import TrainingStalled, read_peak_memory
from benchmarks.testbed import Hosts, find_missing_requirement

BITS_PER_S = 1e9
PHASES = ("step", "straggler", "faults")
PARTS = (*PHASES, "unlimited", "bytes", "memory", "peers", "own_loop", "own_loop_variants", "simulate", "projection")
QUICK_PARTS = (*PHASES, "simulate")
COLUMNS = {"step": (STEP, SAMPLES, LINK, ENGINE, MEMORY), "straggler": (SLOW_SAMPLES,), "faults": (FREEZE, KILL)}
LAYOUTS = ((2, 1), (4, 2), (8, 1))  # (hosts, workers per host); in this order, only the first leaves Ray nodes unused
ENGINE_SIZES = (1_000_000, 50_000_000)

OURS, OURS_FULL, CENTRAL = "Ripieno", "Ripieno, quorum full", "Ripieno, central, quorum full"
SCRIPT = "Ripieno, own loop"
FULL = ("train.quorum=full",)


class System(NamedTuple):
    """A system to measure.

    Attributes:
        overrides: Overrides of Ripieno's spec; None for a baseline.
        phases: The phases that it takes part in.
        once: Run a single short trial.
    """

    name: str
    overrides: Sequence[str] | None
    phases: Collection[str] = PHASES
    once: bool = False


def measure(*, quick: bool, part: str = "") -> Report:
    parts = part.split(",") if part else list(QUICK_PARTS if quick else PARTS)
    if unknown := [name for name in parts if name not in PARTS]:
        raise SystemExit(f"multi_node has no part {unknown[0]!r}. Its parts: {', '.join(PARTS)}.")
    if parts == ["projection"]:
        return Report("multi_node", {"parts": parts}, list(simulator_accuracy.project()))
    if missing := find_missing_requirement():
        raise SystemExit(missing)
    job, repetitions, lengths = Job(), 1 if quick else 3, Lengths(2, 5, 4, 5) if quick else Lengths(2, 10, 4, 32)
    settings = {"quick": quick, "parts": parts, "repetitions": repetitions, "steps": lengths._asdict()}
    settings |= {"hosts": job.hosts, "parameters": job.parameters, "compute_s": job.compute_s, "slowdown": SLOWDOWN}
    settings |= {"bits_per_s": BITS_PER_S, "torchft_timeout_s": baselines.TORCHFT_TIMEOUT_S}
    settings |= {"torchft_heartbeat_timeout_s": baselines.TORCHFT_HEARTBEAT_TIMEOUT_S}
    report = Report("multi_node", settings)
    with Hosts(1 + max(hosts for hosts, _ in LAYOUTS), BITS_PER_S) as hosts:
        cluster = Cluster(hosts)
        rows = _compare(cluster, job, parts, repetitions, lengths)
        report.rows += rows.values()
        if {"own_loop", "own_loop_variants"} & {*parts}:
            measure_variants(report, cluster, job, min(repetitions, 2))
        if "unlimited" in parts:
            _measure_unlimited(report, cluster, job, repetitions, lengths)
        if "memory" in parts:
            _measure_engine_memory(report, cluster)
        if "bytes" in parts:
            parameters = 10**6 if quick else job.parameters
            _measure_layouts(report, cluster, replace(job, compute_s=0.1, parameters=parameters))
    if "simulate" in parts:
        measured = {name: {column: _number(row, column) for column in row} for name, row in rows.items()}
        cases = [
            Case("collective, equal workers", "collective", "full", 1.0, measured[OURS_FULL][SAMPLES]),
            Case("collective, straggler", "collective", "dynamic", SLOWDOWN, measured[OURS][SLOW_SAMPLES]),
        ]
        if CENTRAL in measured:
            cases.append(Case("central, equal workers", "central", "full", 1.0, measured[CENTRAL][SAMPLES]))
        simulator_accuracy.check_agreement(report, job, BITS_PER_S, measured[ALONE][STEP], cases)
    if "projection" in parts:
        report.rows += simulator_accuracy.project()
    return report


def _choose_phases(parts: Collection[str]) -> list[str]:
    selected = {*parts, *(("step", "straggler") if "simulate" in parts else ())}
    return [phase for phase in PHASES if phase in selected] or list(PHASES if {"peers", "own_loop"} & {*parts} else ())


def _compare(
    cluster: Cluster, job: Job, parts: Collection[str], repetitions: int, lengths: Lengths
) -> dict[str, dict[str, Any]]:
    """Return a row for each system that takes part, by its name."""
    systems = [System(OURS, ()), System(OURS_FULL, FULL, ["step"]), System(DDP, None)]
    if "own_loop" in parts:
        systems = [*(systems if len(parts) > 1 else ()), System(SCRIPT, ())]
    systems += [System(OVERLAPPED, None, ["step", "straggler"])]
    if "peers" in parts:
        systems += [System(TORCHFT, None), System(CENTRAL, (*FULL, "train.exchange=central"), ["step"], once=True)]
    if "simulate" in parts:
        systems += [System(ALONE, None, ["step"], once=True)]
    phases = _choose_phases(parts)
    systems = [system for system in systems if set(system.phases) & set(phases)]
    trials: dict[str, list[Metrics]] = {system.name: [] for system in systems}
    shuffled = random.Random(0)
    for repetition in range(repetitions):
        for name, overrides, own_phases, once in shuffled.sample(systems, len(systems)):
            if once and repetition:
                continue
            ours = partial(cluster.run_ripieno, job, overrides or (), own_loop=name == SCRIPT)
            start = partial(cluster.run_peer, job, name) if overrides is None else ours
            found = run_trial(start, job, set(own_phases) & set(phases), Lengths(1, 4) if once else lengths)
            print(f"{name}: {found}", file=sys.stderr)
            trials[name].append(found)
    return {name: _summarize(name, found, phases) for name, found in trials.items()}


def _summarize(name: str, trials: Sequence[Metrics], phases: Sequence[str]) -> dict[str, Any]:
    """Return the medians. If a trial has an error text instead of a value, that text is reported."""
    row: dict[str, Any] = {"system": name, "trials": len(trials)}
    for column in (column for phase in phases for column in COLUMNS[phase]):
        values = [trial.get(column, "error" if ERROR in trial else None) for trial in trials]
        numbers = [value for value in values if isinstance(value, float)]
        others = [value for value in values if not isinstance(value, float)]
        row[column] = others[0] if others else median(numbers)
        if column == STEP:
            row["step, range"] = f"{min(numbers):.2f} to {max(numbers):.2f}" if numbers else None
    row[ERROR] = next((str(trial[ERROR]).partition(" Its output")[0] for trial in trials if ERROR in trial), "")
    return row


def _measure_unlimited(report: Report, cluster: Cluster, job: Job, repetitions: int, lengths: Lengths) -> None:
    for host in cluster.hosts:
        host.limit_rate(None)
    starts = partial(cluster.run_ripieno, job), partial(cluster.run_peer, job, OVERLAPPED)
    pairs = [[_number(run_trial(start, job, ["step"], lengths), STEP) for start in starts] for _ in range(repetitions)]
    for host in cluster.hosts:
        host.limit_rate(BITS_PER_S)
    ours, ddp = map(median, zip(*pairs, strict=True))
    report.rows.append({"links": "no limit", "Ripieno's step, s": ours, "overlapped DDP's step, s": ddp})


def _measure_layouts(report: Report, cluster: Cluster, job: Job) -> None:
    for hosts, workers_per_host in LAYOUTS:
        layout_job = replace(job, hosts=hosts, workers_per_host=workers_per_host)
        starts = partial(cluster.run_ripieno, layout_job, FULL), partial(cluster.run_peer, layout_job, DDP)
        trials = [run_trial(start, layout_job, ["step"], Lengths(1, 3)) for start in starts]
        print(f"{hosts} hosts of {workers_per_host}: {trials}", file=sys.stderr)
        ours, ddp = (_number(trial, LINK) for trial in trials)
        layout = {"hosts": hosts, "workers a host": workers_per_host, "parameters": job.parameters}
        report.rows.append({**layout, f"Ripieno's {LINK}": ours, f"DDP's {LINK}": ddp, "Ripieno / DDP": ours / ddp})


def _measure_engine_memory(report: Report, cluster: Cluster) -> None:
    for parameters in ENGINE_SIZES:
        try:
            training_mb, whole_mb, shared_mb = _watch_engine(cluster, Job(2, 1, parameters, 0.0, gradients=6))
        except TrainingStalled as stalled:
            print(stalled, file=sys.stderr)
            training_mb = whole_mb = shared_mb = nan
        row = {"engine peak until the last step, MB": training_mb, "engine peak, MB": whole_mb}
        report.rows.append({"parameters": parameters, **row, "/dev/shm of its host, MB": shared_mb})


def _watch_engine(cluster: Cluster, job: Job) -> tuple[float, float, float]:
    """Return the engine's peak memory before its last step and at its end, and the peak of its host's /dev/shm, MB."""
    training_peak = peak = shared = 0
    with cluster.run_ripieno(job, FULL) as training:

        def has_finished() -> bool:
            nonlocal training_peak, peak, shared
            with suppress(psutil.NoSuchProcess):
                peak = max([peak, *map(read_peak_memory, psutil.Process(training.leader.pid).children())])
            if len(training.steps) * job.workers < job.gradients:
                training_peak = peak
            shared = max(shared, psutil.disk_usage(str(cluster.hosts[0].locate("/dev/shm"))).used)
            return training.leader.returncode == 0

        training.wait_until(has_finished, "the end of the run", 600)
    return training_peak / 1e6, peak / 1e6, shared / 1e6


def _number(row: Mapping[str, Any], column: str) -> float:
    """Return a row's value, or NaN."""
    value = row.get(column)
    return value if isinstance(value, float) else nan
