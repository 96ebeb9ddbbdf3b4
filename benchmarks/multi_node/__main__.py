"""`python -m benchmarks.multi_node`: one training on the testbed with a line per step, for profiling and debugging."""

from __future__ import annotations

from itertools import pairwise
from typing import Annotated

import psutil
import typer

from benchmarks.multi_node import step_metrics
from benchmarks.multi_node.launch import DDP, TORCHFT, Cluster, Job
from benchmarks.multi_node.training_monitor import TrainingStalled, read_peak_memory, slow_down
from benchmarks.testbed import Hosts, find_missing_requirement


def main(
    system: Annotated[str, typer.Option(help=f"ripieno, {DDP} or {TORCHFT}")] = "ripieno",
    overrides: Annotated[list[str] | None, typer.Option("--set", help="KEY=VALUE of Ripieno's spec")] = None,
    steps: int = 12,
    hosts: int = 4,
    workers_per_host: int = 1,
    parameters: int = 10_000_000,
    compute_s: float = 0.5,
    gbit_per_s: float = 1.0,
    slow: Annotated[float, typer.Option(help="factor by which one host computes more slowly")] = 1.0,
    fault: Annotated[str, typer.Option(help="kill, freeze or partition one host at the end")] = "",
) -> None:
    """Print the process ids of one training, then its steps, then its output."""
    if system not in ("ripieno", DDP, TORCHFT) or (overrides and system != "ripieno"):
        raise typer.BadParameter(f"--system is ripieno, {DDP} or {TORCHFT}, and only ripieno takes --set.")
    if fault not in ("", "kill", "freeze", "partition"):
        raise typer.BadParameter(f"--fault is {fault!r}. Give kill, freeze or partition.")
    if missing := find_missing_requirement():
        raise SystemExit(missing)
    job = Job(hosts, workers_per_host, parameters, compute_s)
    with Hosts(hosts + 1, gbit_per_s * 1e9) as testbed:
        cluster = Cluster(testbed)
        started = cluster.run_ripieno(job, overrides or ()) if system == "ripieno" else cluster.run_peer(job, system)
        with started as training:
            training.wait_for_workers(job.workers)
            processes = [*training.find_processes("aggregator-"), *training.find_processes("worker-")]
            print(f"engine or rank 0: pid {psutil.Process(training.leader.pid).children()[0].pid}")
            for host, process in processes:
                print(f"{process.name()} on {host.name}: pid {process.pid}", flush=True)
            victim = training.choose_victim()
            slow_down(victim, slow)
            recorded = training.record_steps(steps)
            for pair in pairwise(recorded):
                print(
                    f"{step_metrics.compute_step_s(pair):6.3f} s, {pair[1].gradients} gradients,"
                    f" busiest link {step_metrics.compute_busiest_link_bytes(pair) / 1e6:6.1f} MB,"
                    f" host 0 {sum(step_metrics.compute_link_bytes(pair, 0)) / 1e3:,.0f} kB"
                )
            step_s, samples_per_s = step_metrics.compute_step_s(recorded), step_metrics.compute_samples_per_s(recorded)
            print(f"median step {step_s:.3f} s, {samples_per_s:.2f} samples/s")
            print("peak MB:", *(f"{each.name()} {read_peak_memory(each) / 1e6:.0f}" for _, each in processes))
            if fault:
                recovery_s = step_metrics.measure_recovery_s(training, victim, getattr(victim, fault))
                print(f"{fault}: next step after {recovery_s:.2f} s")
            print((training.folder / "log").read_text())


if __name__ == "__main__":
    app = typer.Typer(pretty_exceptions_enable=False, add_completion=False)
    app.command()(main)
    try:
        app()
    except TrainingStalled as stalled:
        raise SystemExit(str(stalled)) from None
