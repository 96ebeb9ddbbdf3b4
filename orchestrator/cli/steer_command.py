"""The `steer` command, for local and submitted searches."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ripieno.orchestrator.cli.queue_commands import find_submitted
from ripieno.orchestrator.cli.remote_commands import forward_if_remote
from ripieno.orchestrator.cli.shared_options import RUNS, RunName, State
from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.errors import OrderRefused

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.core.messages import Order

Finish = Annotated[bool, typer.Option("--finish", help="Stop all trials, and deliver the best so far.")]
NoConfirm = Annotated[bool, typer.Option("--no-confirm", help="With --finish, also skip search.confirm.")]
Trials = Annotated[
    int | None, typer.Option("--trials", metavar="N", help="New total number of trials, including those so far.")
]
Budget = Annotated[
    float | None, typer.Option("--budget-s", metavar="SECONDS", help="New time budget, including the time so far.")
]
StopTrial = Annotated[
    list[int] | None, typer.Option("--stop-trial", metavar="N", help="Stop this running or paused trial.")
]
Add = Annotated[
    list[str] | None,
    typer.Option(
        "--add", metavar="CONFIG", help="Try this configuration next, such as '{lr: 0.1}'. Missing values are sampled."
    ),
]


def steer(
    run: RunName,
    finish: Finish = False,
    no_confirm: NoConfirm = False,
    trials: Trials = None,
    budget_s: Budget = None,
    stop_trial: StopTrial = None,
    add: Add = None,
    state: State = RUNS,
) -> None:
    """Finish a search early, change its budget, stop a trial or add one."""
    from ripieno.orchestrator.runs.lifecycle.order_sending import build_order, format_options

    if len(stop_trial or ()) > 1 or len(add or ()) > 1:
        raise OrderRefused("--stop-trial and --add take one trial at a time. Repeat the command for the others.")
    order = build_order(
        finish=finish,
        confirm=not no_confirm,
        trials=trials,
        budget_s=budget_s,
        stop_trial=stop_trial[0] if stop_trial else None,
        add=_parse_config(add[0]) if add else None,
    )
    forward_if_remote("steer", [run], state, None, format_options(order))
    print(send_local_order(run, state, order))


def send_local_order(run: str, state: Path, order: Order) -> str:
    """Like `send_order`, and refuse a search that still waits in the state folder's queue."""
    from ripieno.orchestrator.runs.lifecycle.order_sending import send_order

    try:
        return send_order(run, state, order)
    except NoSuchRun:
        if (queued := find_submitted(run, state, quiet=True)) is None:
            raise
        raise OrderRefused(
            f"{run} is {queued.status}, but its search has not started. Try again once it has."
        ) from None


def _parse_config(text: str) -> Any:
    from ripieno.trainers.yaml_reader import UnreadableYaml, parse_yaml

    try:
        config = parse_yaml(text).data
    except UnreadableYaml:
        config = None
    if not isinstance(config, dict):
        shown = redact_credentials(text)
        raise OrderRefused(f"--add is {shown!r:.80}, but must be values by parameter name, such as '{{lr: 0.1}}'.")
    return config
