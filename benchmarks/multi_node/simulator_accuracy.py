"""`ripieno simulate` against the testbed, and its projection to clusters that were not measured."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from math import isnan, nan
from typing import Any, NamedTuple

from benchmarks.harness import Report
from benchmarks.multi_node.launch import Job, make_spec
from benchmarks.multi_node.model_and_data import BATCH_SIZE
from ripieno.orchestrator.runs.simulation import Assumptions, SimulationResult, simulate_quorums
from ripieno.orchestrator.spec import Spec

TESTBED_LATENCY_S = 50e-6

PROJECTED_PARAMETERS, PROJECTED_NODES = (124_000_000, 1_300_000_000), (8, 64)
GPUS_PER_NODE, TOKENS_PER_GPU, FLOPS_PER_GPU = 8, 32_768, 400e12
"""A gradient takes 6 operations for each parameter and token: 2 in forward, 4 in backward."""
LINK_GBIT_PER_S, LINK_LATENCY_S = 100.0, 10e-6
OPTIMIZER_S_PER_PARAMETER = 28 / 2e12  # AdamW reads and writes 28 bytes of GPU memory for each, at 2 TB/s
SPREAD = "lognormal:0.1"


class Case(NamedTuple):
    """A measurement on the testbed, with one worker slower by `slowdown`."""

    name: str
    exchange: str
    quorum: str
    slowdown: float
    samples_per_s: float


def check_agreement(report: Report, job: Job, bits_per_s: float, alone_s: float, cases: Sequence[Case]) -> None:
    """Add a row for each case.

    The simulation uses no network measurement. `alone_s` is the time of a plain PyTorch step without an exchange on the
    same hosts; its excess over the sleep counts as the optimizer step.
    """
    for case in cases:
        predicted = nan
        if not isnan(alone_s):
            assumptions = Assumptions(
                latency="constant",
                step_seconds=job.compute_s,
                aggregate_seconds=alone_s - job.compute_s,
                slow=f"1:{case.slowdown}",
                link_gbps=bits_per_s / 1e9,
                link_latency_seconds=TESTBED_LATENCY_S,
                parameters=job.parameters,
            )
            predicted = (
                _simulate(replace(job, gradients=400), case.exchange, assumptions).row(case.quorum).samples_per_s
            )
        error = abs(predicted / case.samples_per_s - 1)
        metrics = {"measured samples/s": case.samples_per_s, "simulated samples/s": predicted}
        report.rows.append({"case": case.name, **metrics, "relative error": error})


def project() -> Iterator[dict[str, Any]]:
    """Yield a row for each model size and cluster size: simulated, from the constants above."""
    for parameters, nodes in product(PROJECTED_PARAMETERS, PROJECTED_NODES):
        job = Job(nodes, GPUS_PER_NODE, gradients=20 * nodes * GPUS_PER_NODE)
        gradient_s = 6 * parameters * TOKENS_PER_GPU / FLOPS_PER_GPU
        assumptions = Assumptions(
            latency=SPREAD,
            step_seconds=gradient_s,
            aggregate_seconds=parameters * OPTIMIZER_S_PER_PARAMETER,
            link_gbps=LINK_GBIT_PER_S,
            link_latency_seconds=LINK_LATENCY_S,
            parameters=parameters,
            hosts=nodes,
        )
        collective_s, central_s = (
            job.workers * BATCH_SIZE / _simulate(job, exchange, assumptions).row("full").samples_per_s
            for exchange in ("collective", "central")
        )
        yield {
            "source": "simulated",
            "parameters": parameters,
            "nodes": nodes,
            "GPUs": job.workers,
            "link, Gbit/s": LINK_GBIT_PER_S,
            "mean gradient, s": gradient_s,
            "collective step, s": collective_s,
            "central step, s": central_s,
        }


def _simulate(job: Job, exchange: str, assumptions: Assumptions) -> SimulationResult:
    """Simulate a job, with the loss curve fitted to a small model that does not sleep."""
    spec = make_spec(replace(job, parameters=10_000, compute_s=0.0))
    spec["train"]["exchange"] = exchange
    return simulate_quorums(Spec.model_validate(spec), assumptions)
