"""`python -m benchmarks --list`, `python -m benchmarks NAME [--quick] [--json FILE]`."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Annotated

import typer

BENCHMARKS = {
    "backup_workers": "time to the target with `dynamic`, full, a grid of static k and the other policies; --part NAME",
    "bell": "local steps on slow and failing workers, by real training on a virtual clock: goodput, loss, time to it",
    "compression": "what compressed answers save and cost: bytes, the codec's time, accuracy on Fashion-MNIST",
    "federated_simulation": "simulated clients/s beside plain loops, pfl-research and Flower; --part mlp, cnn or small",
    "fedlaw": "accuracy of every rule of aggregation on Fashion-MNIST; --part 0.1-5-1, a rule, or pfllib",
    "gallery": "what the tasks of examples/gallery come to, and a plain loop; draws what they have learnt; --part NAME",
    "gangs": "a worker of two processes, beside torchrun and Ray Train; --part ddp, fsdp, deepspeed or quorums",
    "gpu": "on one GPU: steps against torch DDP, and the way through the host; benchmarks/gpu.sh runs tests before",
    "growth": "cost of an item of every loop that your numbers drive, at 100, 1,000 and 10,000; --part NAME for one",
    "engine": "items/s of the whole engine on the virtual pool, journal bytes, cost of a decision",
    "search_quality": "what searches find by real training on Fashion-MNIST, for equal cost; --part NAME of a space",
    "search_tables": "searchers on trainings that others did, beside Optuna's and Syne Tune's; --part NAME of a method",
    "search_throughput": "trials/s of a search whose trials do nothing, against Ray Tune and Optuna; --part NAME",
    "merge_quality": "models of different tasks merged into one on Fashion-MNIST: accuracy by method",
    "merge_speed": "merging files into files, against mergekit: time, memory, exactness; --part 4 for 4 GB a model",
    "multi_node": "training across hosts in network namespaces, against DDP and torchft; needs root; --part NAME,NAME",
    "overlap": "local steps behind slow links, with and without `overlap`: time and accuracy; --part links, accuracy",
    "step_overhead": "what a step costs beside forward and backward, against torch DDP over gloo",
    "scheduler": "Pollux's workloads and Philly's jobs under each policy, and the time of a decision; --part NAME",
    "start_up": "to the first round, and the whole process of ten rounds, against Ray Train's TorchTrainer",
    "goodput": "goodput and time to target under failures, against Ray Train restarted from checkpoints",
    "sheets": "small tables of what the methods are worth, on digits and synthetic data; --part NAME for one of them",
    "tracking": "rounds/s with tracking on over rounds/s with it off, a real MLflow server on the same machine",
}


def main(
    name: Annotated[str, typer.Argument(help="which one; see --list")] = "",
    quick: Annotated[bool, typer.Option("--quick", help="the same rows, smaller: some minutes")] = False,
    json: Annotated[Path | None, typer.Option("--json", help="write the report there too")] = None,
    part: Annotated[str, typer.Option("--part", help="only this part of it")] = "",
    traces: Annotated[
        Path | None, typer.Option("--traces", help="backup_workers, scheduler, search_tables: folder of published data")
    ] = None,
    list_: Annotated[bool, typer.Option("--list", help="name the benchmarks")] = False,
) -> None:
    """Measurements, side by side with their peers in one run."""
    if list_ or name not in BENCHMARKS:
        for known, what in BENCHMARKS.items():
            typer.echo(f"{known:17} {what}")
        raise typer.Exit(0 if list_ else 2)
    options = {name: value for name, value in (("part", part), ("traces", traces)) if value}
    report = import_module(f"benchmarks.{name}.measure").measure(quick=quick, **options)
    report.show()
    if json is not None:
        report.write(json)


if __name__ == "__main__":
    typer.run(main)
