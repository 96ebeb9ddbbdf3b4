"""`python -m benchmarks --list`, `python -m benchmarks NAME [--quick] [--json FILE]`, or `--stored`."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from inspect import signature
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from benchmarks.checks import Row, judge, load_stored_reports
from benchmarks.limits import LIMITS

BENCHMARKS = {
    "backup_workers": "time to a target loss: `dynamic` against `full`, static k and the other quorums; --part NAME",
    "local_sgd": "local SGD with stragglers and failures, on a virtual clock: goodput, loss and time to a target",
    "compression": "gradient compression: bytes saved, codec time and accuracy on Fashion-MNIST",
    "controller_load": "10,000 runs on PostgreSQL with a failover (root); --part memory, ui, ray_jobs or confinement",
    "csv_reading": "CPU time of `read_table` on CSV files of 100 MB, against pyarrow alone",
    "data_loading": "steps/s with samples that are slow to read, against a plain loop with a DataLoader",
    "federated_simulation": "against pfl-research, Flower, Opacus; --part mlp, cnn, small, project, state or privacy",
    "fedlaw": "aggregation rules on Fashion-MNIST; --part 0.1-5-1, a rule, default or imbalanced",
    "fine_tuning_memory": "peak memory of fine-tuning MiniLM; needs the Hub",
    "gallery": "scores of the tasks in examples/gallery against plain loops, and plots of their models; --part NAME",
    "gangs": "a two-process worker against torchrun and Ray Train; --part ddp, fsdp, deepspeed, quorums or memory",
    "gpu": "the product on one GPU, and its speed beside plain PyTorch; --part checks, steps, rounds or adapter",
    "peak_memory": "a worker's peak memory by verb, also at ten times the count; or --part engine or distilbert",
    "regressions": "four programs under this code and under the previous release, in turn; --part NAME",
    "result_checks": "the time of the checks of splits, transforms and the model file, as a share of a minute",
    "scalability": "cost per item of every loop whose size users control, at 100 to 10,000 items; --part NAME",
    "search_quality": "architecture search at equal cost; --part 'equal time', transformers, defaults or NAME",
    "outcome_log": "time and disk space that storing a run's outcomes costs",
    "table_size": "CPU time and memory of a comparison with 100 and 1,000 cells",
    "search_reading": "time of `show` and `resume` for a killed search of 20,000 trials",
    "search_tables": "searchers on published training results, against Optuna and Syne Tune; --part METHOD or flight",
    "search_throughput": "trials/s, against Tune and Optuna; --part function, tune, tune_sizes, checkpoints or NAME",
    "shared_work": "CPU time with frozen blocks or padding, against Optuna and pfl; --part CASE; needs the Hub",
    "merge_quality": "accuracy of each merge method on fine-tunes for Fashion-MNIST tasks; --part training, trials",
    "merge_speed": "file-to-file merges against mergekit: time, memory and exactness; --part 4 (GB) or limit",
    "model_compression": "file size and accuracy after `compress`, for an MLP and MiniLM; --part mlp or minilm",
    "multi_node": "training across hosts in network namespaces, against DDP and torchft; needs root; --part NAME,NAME",
    "overlap": "local SGD over slow links, with and without `overlap`: time and accuracy; --part links or accuracy",
    "stragglers": "`balance` on ranks that sleep; or --part compute, backup, planning or trl (needs TRL and the Hub)",
    "step_hooks": "the time that an empty hook, one that uses the model, and `sparse` add to a step",
    "step_overhead": "a step's time and work, against DDP over gloo; --part tasks, scripts, models or counts",
    "scheduler": "Pollux and Philly workloads under each scheduling policy, and decision time; --part NAME",
    "start_up": "time to the first and last round of a short run, against Ray Train; --part code, backlog or cpu",
    "goodput": "goodput and time to a target loss under failures, against Ray Train; or --part saves or audit",
    "method_accuracy": "small accuracy studies of individual methods, on digits and Fashion-MNIST; --part NAME",
    "tracking": "rounds/s with and without tracking, with a real MLflow server on the same machine; or --part lag",
}


def main(
    name: Annotated[str, typer.Argument(help="benchmark to run; see --list")] = "",
    quick: Annotated[bool, typer.Option("--quick", help="run a smaller version that takes a few minutes")] = False,
    json: Annotated[Path | None, typer.Option("--json", help="also write the report to this file")] = None,
    part: Annotated[str, typer.Option("--part", help="run only this part of the benchmark")] = "",
    traces: Annotated[
        Path | None, typer.Option("--traces", help="folder of published data, for the benchmarks that use some")
    ] = None,
    cases: Annotated[str, typer.Option("--cases", help="for gpu: run only these cases, as in train,step-*")] = "",
    logs: Annotated[Path | None, typer.Option("--logs", help="for gpu: keep the cases' logs in this folder")] = None,
    list_: Annotated[bool, typer.Option("--list", help="list the benchmarks")] = False,
    stored: Annotated[bool, typer.Option("--stored", help="judge benchmarks/results without measuring")] = False,
) -> None:
    """Run a benchmark, with its baselines in the same call. Exit with 1 if it misses a claim or a regression bound."""
    given = {"part": part, "traces": traces, "cases": cases, "logs": logs}
    options = {name: value for name, value in given.items() if value}
    if stored and (quick or json or options):
        raise typer.BadParameter("--stored measures nothing, so it takes only a benchmark's name")
    if stored and name in ("", *BENCHMARKS):
        _exit_with_verdicts([report for report in load_stored_reports() if name in ("", report["benchmark"])])
    if list_ or name not in BENCHMARKS:
        for known, description in BENCHMARKS.items():
            typer.echo(f"{known:21} {description}")
        raise typer.Exit(0 if list_ else 2)
    measure = import_module(f"benchmarks.{name}.measure").measure
    if unknown := options.keys() - signature(measure).parameters.keys():
        raise typer.BadParameter(f"{name} has no --{min(unknown)}; leave it out")
    report = measure(quick=quick, **options)
    report.show()
    if json is not None:
        report.write(json)
    _exit_with_verdicts([{"benchmark": report.benchmark, "rows": report.rows}])


def _exit_with_verdicts(reports: Sequence[Row]) -> NoReturn:
    verdicts = judge(LIMITS, reports)
    for verdict in verdicts:
        typer.echo(verdict)
    raise typer.Exit(int(any(verdict.fails for verdict in verdicts)))


if __name__ == "__main__":
    typer.run(main)
