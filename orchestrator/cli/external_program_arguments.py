"""`-- PROGRAM ARGUMENT…` and its options, which `run` and `submit` turn into overrides of a spec."""

from __future__ import annotations

import json
import os
from math import isfinite
from pathlib import Path
from typing import Annotated, Any

import typer

from ripieno.orchestrator.cli.help_examples import PlainSwitchCommand

PANEL, ARGUMENTS = "Options for a command after --", "ripieno.command"

Nodes = Annotated[
    int | None, typer.Option("--nodes", metavar="N", min=1, rich_help_panel=PANEL, help="Number of nodes. Default: 1.")
]
Gpus = Annotated[
    float | None, typer.Option("--gpus", metavar="N", min=0, rich_help_panel=PANEL, help="GPUs on all nodes together.")
]
Cpus = Annotated[
    float | None,
    typer.Option(
        "--cpus",
        metavar="N",
        min=0,
        rich_help_panel=PANEL,
        help="Total CPU cores of all nodes. Default: one per process.",
    ),
]
Processes = Annotated[
    int | None,
    typer.Option(
        "--nproc-per-node",
        metavar="N",
        min=1,
        rich_help_panel=PANEL,
        help="Processes to start on each node. Default: one per GPU.",
    ),
]
Retries = Annotated[
    int | None,
    typer.Option("--retries", metavar="N", min=0, rich_help_panel=PANEL, help="Restarts after a failure. Default: 0."),
]
NoRankVariables = Annotated[
    bool,
    typer.Option(
        "--no-rank-variables",
        rich_help_panel=PANEL,
        help="Run a single process without RANK and WORLD_SIZE, such as a script that starts its own processes.",
    ),
]
Ray = Annotated[
    bool,
    typer.Option(
        "--ray",
        rich_help_panel=PANEL,
        help="Run the command once, as a Ray job on a Ray cluster of its own. That cluster grows with the job's demand "
        "for the resources that --gpus and --cpus do not set.",
    ),
]


class TrailingCommand(PlainSwitchCommand):
    """A CLI command that keeps the words after `--` for `make_command_overrides`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if "--" in args:
            options, words = args[: args.index("--")], args[args.index("--") + 1 :]
            if not _is_spec(options, words):
                args, ctx.meta[ARGUMENTS] = options, words
        return super().parse_args(ctx, args)


def _is_spec(options: list[str], words: list[str]) -> bool:
    """Return whether `--` only precedes the name of a spec, which no one could execute."""
    flags = {"--nodes", "--gpus", "--cpus", "--nproc-per-node", "--retries"}
    if len(words) != 1 or flags & {word.partition("=")[0] for word in options}:
        return False
    return Path(words[0]).is_file() and not os.access(words[0], os.X_OK)


def make_command_overrides(
    context: typer.Context,
    spec: Path | None,
    nodes: int | None,
    gpus: float | None,
    cpus: float | None,
    processes: int | None,
    retries: int | None,
    no_rank_variables: bool = False,
    *,
    is_ray_job: bool = False,
) -> list[str]:
    """Return the overrides for the command after `--`, if there is one. Raises typer.BadParameter."""
    switches = ["command.rank_variables=false"] if no_rank_variables else []
    if not (words := context.meta.get(ARGUMENTS)):
        example = f"{context.command_path} --gpus 2 -- python train.py"
        if words is not None:
            context.fail(f"Missing command after --. For example: {example}")
        if spec is None:
            context.fail(f"Missing argument 'SPEC'. To run a command instead: {example}")
        if any(option is not None for option in (nodes, gpus, cpus, processes, retries)):
            raise typer.BadParameter(
                f"--nodes, --gpus, --cpus, --nproc-per-node and --retries need a command after --, such as: {example}. "
                "To change a spec, use --set."
            )
        if is_ray_job:
            raise typer.BadParameter("--ray needs a command after --. In a spec, write `ray: {}` under `command`.")
        return switches
    if spec is not None and nodes is None and (gpus, cpus) != (None, None):
        raise typer.BadParameter(
            "--gpus and --cpus are totals over all nodes, so they need --nodes when a SPEC is given. Add --nodes N."
        )
    if not isfinite(gpus or 0):
        raise typer.BadParameter(f"--gpus takes a number of GPUs, not {gpus}.")
    node_gpus = None if gpus is None else gpus / (nodes or 1)
    if node_gpus is not None and node_gpus % 1 and (gpus or 0) >= 1:
        raise typer.BadParameter(
            f"--gpus {gpus:g} is the total over all nodes, and cannot be split into whole GPUs. "
            f"Use a multiple of the number of nodes, {nodes or 1}."
        )
    default_cpus = processes or max(1, int(node_gpus or 0)) if spec is None and not is_ray_job else None
    values = {
        "command.args": words,
        "command.ray.shell": False if is_ray_job else None,  # any key creates the section, and keeps a spec's others
        "command.workers": nodes,
        "command.processes": processes,
        "command.retries": retries,
        "resources.per_worker.gpu": node_gpus,
        "resources.per_worker.cpu": default_cpus if cpus is None else cpus / (nodes or 1),
        "resources.placement": "spread" if spec is None and (nodes or 1) > 1 else None,
    }
    return [f"{key}={json.dumps(value)}" for key, value in values.items() if value is not None] + switches
