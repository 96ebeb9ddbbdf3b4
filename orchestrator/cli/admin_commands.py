"""`ripieno usage`, `ripieno delete`, and the operator's subcommands of `ripieno controller`."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from ripieno.orchestrator.cli.json_output import encode_json
from ripieno.orchestrator.cli.shared_options import RUNS, Json, State

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.client.controller_client import Client


def usage(
    days: Annotated[float, typer.Option(metavar="N", help="Report the usage of the last N days.")] = 30.0,
    by: Annotated[
        Literal["user", "project"] | None,
        typer.Option(help="Sum the usage by user or by project. Default: one row per combination of user and project."),
    ] = None,
    state: State = RUNS,
    json: Json = False,
) -> None:
    """Show CPU-hours and GPU-hours by user and project."""
    keys = [by] if by else ["user", "project"]
    amounts = "gpu_hours", "idle_gpu_hours", "cpu_hours", "gpus", "cpus", "lost_gpu_hours", "lost_cpu_hours"
    totals: dict[tuple[str, ...], dict[str, Any]] = {}
    for row in connect(state).usage(days):
        group = {key: getattr(row, key) for key in keys}
        total = totals.setdefault(tuple(group.values()), group | dict.fromkeys(amounts, 0))
        for amount in amounts:
            total[amount] += getattr(row, amount)
    records = sorted(totals.values(), key=lambda total: (-total["gpu_hours"], -total["cpu_hours"]))
    rows = (
        [*(total[key] or "-" for key in keys), *(f"{total[name]:,.{2 * ('hours' in name)}f}" for name in amounts)]
        for total in records
    )
    header = [
        *keys,
        "GPU-hours",
        "of them idle",
        "CPU-hours",
        "GPUs now",
        "CPUs now",
        "GPU-hours lost",
        "CPU-hours lost",
    ]
    print_table(records, header, rows, f"no usage in the last {days:g} days", json, right=len(amounts))


def delete(
    runs: Annotated[
        list[str], typer.Argument(metavar="RUN…", help="Full names of the runs to delete. They must have ended.")
    ],
    without_mlflow: Annotated[
        bool,
        typer.Option(
            "--without-mlflow",
            help="Do not check whether a model in the MLflow registry needs these runs. Use this if the MLflow server "
            "is gone.",
        ),
    ] = False,
    state: State = RUNS,
) -> None:
    """Delete runs and their files, unless a live run or a registered model needs them.

    MLflow's records and backups in `storage` are kept.
    """
    from ripieno.orchestrator.engine.storage.run_lookup import list_run_folders
    from ripieno.orchestrator.runs.client.credentials_file import FOLDER, TEMPORARY_LOCK, find_access_file, is_remote

    names = [*dict.fromkeys(runs)]
    if is_remote(state) and not (state / FOLDER).exists():  # `show` would have shown the local run
        for name in sorted({folder.name for folder in list_run_folders(state)}.intersection(names)):
            raise typer.BadParameter(
                f"nothing was deleted, because {name} could mean the local run in {state} or a run on the controller. "
                "To delete the local run, unset the environment variable RIPIENO_ACCESS. To delete the run on the "
                "controller, use this command in a folder that has no local run of that name."
            )
    if (access := find_access_file(state)).exists() or not access.is_relative_to(state.resolve()):
        kept = connect(state).delete(*names, check_registry=not without_mlflow)
    elif (state / FOLDER / TEMPORARY_LOCK).exists():
        from ripieno.orchestrator.cli.temporary_controller import delete_without_controller

        kept = delete_without_controller(state, names, check_registry=not without_mlflow)
    else:
        from ripieno.orchestrator.runs.run_deletion import delete_local_runs

        kept = delete_local_runs(state, names, check_registry=not without_mlflow)
    for name in names:
        if name in kept:
            print(f"{name} was not deleted: {kept[name]}", file=sys.stderr)
        else:
            print(f"deleted {name}")
    raise typer.Exit(0 if not kept else 2 if len(kept) == len(names) else 1)


def policy(
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE",
            help="YAML or JSON file with the team's new quotas and limits. Omit it to print the current ones.",
        ),
    ] = None,
    state: State = RUNS,
) -> None:
    """Print or replace the team's quotas, limits, retention and webhooks, without a restart."""
    import yaml

    from ripieno.orchestrator.runs.client.errors import Refused
    from ripieno.trainers.yaml_reader import UnreadableYaml, parse_yaml, read_text

    if file is None:
        print(yaml.safe_dump(connect(state).policy(), sort_keys=False), end="")
        return
    try:
        document = parse_yaml(read_text(file))
        for keys, _, line in document.duplicates[:1]:
            raise UnreadableYaml(f"sets {'.'.join(map(str, keys))} twice", line)
    except UnreadableYaml as error:
        place = f"{file}:{error.line}" if error.line else f"{file}:"
        raise Refused(f"{place} {error.problem}. The policy was not changed.") from None
    connect(state).set_policy(document.data)
    print(f"the quotas and limits in {file} are now in effect")


def users(state: State = RUNS, json: Json = False) -> None:
    """List the users who were given an access file."""
    records, rows = connect(state).users(), []
    for user, role, projects, expires_s in (
        (record.user, record.role, record.projects, record.expires_s) for record in records
    ):
        expiry = f"{format_time(expires_s)}{' (expired)' * (expires_s < time.time())}" if expires_s else "never"
        rows.append([user, role, ", ".join(projects) or "-", expiry])
    print_table(records, ["user", "role", "projects", "expires"], rows, "no users; add one: ripieno access USER", json)


def audit(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Show only audit log entries by or about this user or run.")
    ] = "",
    last: Annotated[int, typer.Option(metavar="N", min=1, max=10_000, help="Number of entries.")] = 50,
    state: State = RUNS,
    json: Json = False,
) -> None:
    """Show who submitted, changed or deleted what, and which requests were refused."""
    records = connect(state).audit(last, name=name)
    rows = ([format_time(entry.at_s), entry.user, entry.action, entry.about, entry.refused] for entry in records)
    print_table(records, ["time", "user", "action", "about", "refused"], rows, "no entries", json)


def connect(state: Path) -> Client:
    from ripieno.orchestrator.runs.client.controller_client import Client

    return Client(state)


def format_time(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s):%Y-%m-%d %H:%M:%S}"


def print_table(
    records: Sequence[object],
    header: Sequence[str],
    rows: Iterable[Sequence[str]],
    empty: str,
    json: bool,
    right: int = 0,
) -> None:
    """Print records as JSON lines, or else their rows, with the last `right` columns right-aligned."""
    if json:
        for record in records:
            print(encode_json(record))
        return
    from rich.table import Table

    from ripieno.cluster.text_sanitizing import sanitize_text
    from ripieno.orchestrator.cli.terminal_output import print_blocks

    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    for number, name in enumerate(header):
        table.add_column(name, justify="right" if number >= len(header) - right else "left", overflow="fold")
    for row in rows:
        table.add_row(*(sanitize_text(" ".join(cell.split())) for cell in row))
    print_blocks(table if records else empty)
