"""`ripieno range-test`: the learning rate finder."""

from __future__ import annotations

import json as json_
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

from ripieno.orchestrator.cli.interrupt_handling import INTERRUPTED, Interrupts
from ripieno.orchestrator.cli.shared_options import Overrides, SpecFile
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.lr_range_test import RangeTestResult


def range_test(
    spec: SpecFile,
    overrides: Overrides = None,
    to: Annotated[Path, typer.Option("--to", metavar="FILE", help="Where to write the plot.")] = Path("range-test.png"),
    json: Annotated[bool, typer.Option("--json", help="Print only JSON.")] = False,
) -> None:
    """Suggest a learning rate, or a search range, by raising it until the loss diverges."""
    add_import_paths(Path.cwd(), spec.absolute().parent)
    from ripieno.orchestrator.cli.log_config import log_to_stderr
    from ripieno.orchestrator.runs.lifecycle.start_and_resume import launch_run
    from ripieno.orchestrator.runs.location.decision import find_command_cluster
    from ripieno.orchestrator.runs.lr_range_test import range_test, save_plot
    from ripieno.orchestrator.runs.preflight import check
    from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

    log_to_stderr("warning")
    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with Prestart(find_command_cluster()) as prestart:
        checked_spec = check(spec, overrides or (), make_capacity_check(prestart), prestart.begin, prestart)
        with Interrupts() as stop, Progress(*columns, console=Console(stderr=True), transient=True) as progress:
            task = progress.add_task("training", total=1.0)
            result = range_test(
                checked_spec,
                lambda tested, observer: launch_run(
                    tested, prestart, watch=lambda _, runner: runner([observer], observer)
                ),
                stop,
                lambda share: progress.update(task, completed=share),
            )
    if result is None:
        raise typer.Exit(INTERRUPTED)
    save_plot(result, to)
    _print_result(result, None if checked_spec.search else spec, to, json)


def _print_result(result: RangeTestResult, training: Path | None, plot_file: Path, json: bool) -> None:
    """Print the suggested learning rate. `training` is the spec file, or None if the spec is a search."""
    from ripieno.orchestrator.cli.run_output_formatting import render_commands, render_pairs
    from ripieno.orchestrator.cli.terminal_output import print_blocks
    from ripieno.orchestrator.runs.lr_range_test import render_curve

    low, best, high = (f"{value:.2g}" for value in (result.least, result.best, result.most))
    if json:
        curve = [point._asdict() for point in result.points]
        print(json_.dumps({"least": result.least, "best": result.best, "most": result.most, "curve": curve}))
        return
    rows = [
        ("learning rate", f"{best} (usable from {low} to {high}; at higher learning rates the loss rises)"),
        ("plot", str(plot_file)),
    ]
    lines = [(f"optimizer.lr: {{log: [{result.search_low:.2g}, {high}]}}", "search.space")]
    if training is not None:
        command = f"ripieno run {shlex.quote(str(training))} --set train.optimizer.lr={best}"
        lines = [(f"lr: {best}", "optimizer"), *lines, (command, "try it")]
    print_blocks(render_curve(result), "", render_pairs(rows), "", render_commands(lines))
