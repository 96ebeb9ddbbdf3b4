"""The part `own_loop_variants`: step time and bytes of the scripts of `variant_loop`, beside overlapped DDP."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from math import nan
from statistics import median

from benchmarks.harness import Report
from benchmarks.multi_node.fault_scenario import LINK, STEP, Lengths, run_trial
from benchmarks.multi_node.launch import OVERLAPPED, Cluster, Job

VARIANTS = ("compiled", "bfloat16", "accumulation")
LENGTHS = Lengths(warm_up=4, window=12)


def measure_variants(report: Report, cluster: Cluster, job: Job, repetitions: int) -> None:
    """Add a row for each variant. The systems take turns."""
    for variant in VARIANTS:
        varied = replace(job, variant=variant)
        starts = partial(cluster.run_ripieno, varied, own_loop=True), partial(cluster.run_peer, varied, OVERLAPPED)
        pairs = [[run_trial(start, varied, ["step"], LENGTHS) for start in starts] for _ in range(repetitions)]
        print(f"{variant}: {pairs}", file=sys.stderr)
        row: dict[str, object] = {"variant": variant, "trials": repetitions}
        for column, name in ((STEP, "step"), (LINK, "bytes")):
            ours, ddp = (median(float(trial.get(column, nan)) for trial in side) for side in zip(*pairs, strict=True))
            row |= {f"script's {column}": ours, f"baseline's {column}": ddp, f"{name} / DDP's": ours / ddp}
        report.rows.append(row)
