"""`ripieno simulate`: estimates of a spec's time and cost on virtual workers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn
from rich.text import Text

from ripieno.orchestrator.cli.json_output import encode_json
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.simulation import Assumptions, SimulationResult
    from ripieno.orchestrator.spec import Spec

PLOT_FILE = "simulation.png"


Latency = Annotated[
    str,
    typer.Option(
        "--latency",
        metavar="SHAPE",
        help="Distribution of the time that a worker takes per gradient: constant, exponential:SPREAD, pareto:SHAPE, "
        "lognormal:SIGMA or uniform:LOW:HIGH.",
    ),
]
Trace = Annotated[
    str,
    typer.Option(
        "--trace", metavar="RUN", help="Name of a finished run whose measured timings to use instead of --latency."
    ),
]
Workers = Annotated[
    int | None, typer.Option("--workers", metavar="N", min=1, help="Number of workers. Default: from the spec.")
]
StepSeconds = Annotated[
    float | None,
    typer.Option("--step-seconds", metavar="S", help="Mean time per gradient. Default: measured on this machine."),
]
AggregateSeconds = Annotated[
    float | None,
    typer.Option("--aggregate-seconds", metavar="S", help="Time to average the gradients and step the optimizer."),
]
ControlSeconds = Annotated[
    float | None,
    typer.Option(
        "--control-seconds",
        metavar="S",
        help="Time per step for coordinating the workers. Default: scaled from a benchmark.",
    ),
]
LinkGbps = Annotated[
    float | None,
    typer.Option(
        "--link-gbps",
        metavar="RATE",
        help="Network speed of each host in Gbit/s. If given, the time to send gradients is simulated too.",
    ),
]
LinkLatency = Annotated[
    float | None, typer.Option("--link-latency", metavar="S", help="One-way latency between hosts. Default: 0.")
]
Hosts = Annotated[
    int | None,
    typer.Option(
        "--hosts",
        metavar="N",
        help="Number of hosts that the workers are spread over. Default: one host per worker.",
    ),
]
Parameters = Annotated[
    float | None,
    typer.Option(
        "--parameters",
        metavar="N",
        help="Number of model parameters sent over the network, such as 1.3e9. Default: the size of the task's model.",
    ),
]
CrashEvery = Annotated[
    float,
    typer.Option(
        "--crash-every", metavar="HOURS", help="Mean time between failures of one worker. Use 0 for no failures."
    ),
]
Restart = Annotated[
    float, typer.Option("--restart", metavar="SECONDS", help="Time that a crashed worker takes to restart.")
]
Target = Annotated[
    float | None,
    typer.Option(
        "--target",
        metavar="LOSS",
        help="Training loss to reach. Default: the final loss of a run that always waits for all workers.",
    ),
]
Compute = Annotated[
    bool,
    typer.Option(
        "--compute",
        help="Compute real gradients instead of estimating the loss curve. This is exact, but slow with many workers.",
    ),
]
Overrides = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a spec key. Repeatable.")
]
TraceState = Annotated[
    Path, typer.Option("--state", metavar="FOLDER", help="Folder that stores the run given with --trace.")
]


def simulate(
    spec: Annotated[Path, typer.Argument(metavar="SPEC", help="Spec file with a train section.")],
    latency: Latency = "",
    trace: Trace = "",
    workers: Workers = None,
    step_seconds: StepSeconds = None,
    aggregate_seconds: AggregateSeconds = None,
    control_seconds: ControlSeconds = None,
    link_gbps: LinkGbps = None,
    link_latency: LinkLatency = None,
    hosts: Hosts = None,
    parameters: Parameters = None,
    slow: Annotated[str, typer.Option("--slow", metavar="N:FACTOR", help="Make N workers FACTOR times slower.")] = "",
    crash_every: CrashEvery = 0.0,
    restart: Restart = 60.0,
    price: Annotated[float, typer.Option("--price", metavar="MONEY", help="Price per worker-hour.")] = 0.0,
    target: Target = None,
    compute: Compute = False,
    overrides: Overrides = None,
    out: Annotated[Path, typer.Option("--out", metavar="FOLDER", help="Where to write the plot.")] = Path("simulation"),
    state: TraceState = Path("runs"),
    json: Annotated[bool, typer.Option("--json", help="Print only JSON.")] = False,
) -> None:
    """Estimate the time and cost of each quorum on virtual workers."""
    from ripieno.orchestrator.engine.storage.run_lookup import find_run
    from ripieno.orchestrator.runs.preflight import check
    from ripieno.orchestrator.runs.simulation import Assumptions

    add_import_paths(Path.cwd(), spec.absolute().parent)
    assumptions = Assumptions(
        latency=latency,
        trace=find_run(state, trace) if trace else None,
        step_seconds=step_seconds,
        aggregate_seconds=aggregate_seconds,
        control_seconds=control_seconds,
        slow=slow,
        crash_every_hours=crash_every,
        restart_seconds=restart,
        price=price,
        target=target,
        compute=compute,
        link_gbps=link_gbps,
        link_latency_seconds=link_latency,
        hosts=hosts,
        parameters=parameters,
    )
    checked_spec = check(spec, overrides or ())
    _print_result(_simulate_with_progress(checked_spec, assumptions, workers), out, json)


def _simulate_with_progress(spec: Spec, assumptions: Assumptions, workers: int | None) -> SimulationResult:
    from ripieno.orchestrator.runs.simulation import simulate_quorums

    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("measuring", total=1.0)
        return simulate_quorums(
            spec,
            assumptions,
            workers=workers,
            on_progress=lambda label, share: progress.update(task, description=label, completed=share),
        )


def _print_result(result: SimulationResult, out: Path, json: bool) -> None:
    from ripieno.orchestrator.runs.simulation.result_plots import plot_simulation
    from ripieno.orchestrator.runs.simulation.results_table import COLUMNS, build_quorum_table

    out.mkdir(parents=True, exist_ok=True)
    plot_simulation(result, out / PLOT_FILE)
    if json:
        print(encode_json(result))
        return
    console = Console(highlight=False)
    console.width = max(console.width, COLUMNS)
    console.print(
        build_quorum_table(result), Text.assemble(("\nplot         ", "dim"), str(out / PLOT_FILE)), crop=False
    )
