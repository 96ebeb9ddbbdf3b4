"""`ripieno.steer`: changes to a search that has started."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ripieno._api.run_functions import STATE


def steer(
    run: str,
    *,
    finish: bool = False,
    confirm: bool = True,
    trials: int | None = None,
    budget_s: float | None = None,
    stop_trial: int | None = None,
    add: Mapping[str, Any] | None = None,
    state: Path | str = STATE,
    access: Path | str | None = None,
) -> str:
    """Give a search one order. A search that is not running follows it when it resumes.

    Args:
        run: The run's ID, a unique prefix of it, or "last".
        finish: Stop all trials, and deliver the best so far.
        confirm: With `finish`, False also skips `search.confirm`.
        trials: The new total number of trials, including those so far.
        budget_s: The new time budget in seconds, including the time so far.
        stop_trial: The number of a running or paused trial to stop.
        add: A configuration to try next, as an additional trial. Missing values are sampled.
        state: As for `resume`.
        access: The access file of the controller that has the run. Default: `RIPIENO_ACCESS`, if that is set and the
            run is not in the state folder.

    Returns:
        A description of the order's effect. The order is on disk by then.

    Raises:
        OrderRefused: The order is invalid, the search cannot follow it, or the search belongs to another user.
        NoSuchRun: No run on this machine matches.
        NotSubmitted: The controller has no such run.
        ControllerUnreachable: The controller does not answer.
    """
    from ripieno.orchestrator.cli.remote_commands import may_use_local_runs, should_ask_controller
    from ripieno.orchestrator.cli.steer_command import send_local_order
    from ripieno.orchestrator.engine.storage.uris import require_path
    from ripieno.orchestrator.runs.client.credentials_file import ControllerUnreachable
    from ripieno.orchestrator.runs.client.errors import NotSubmitted
    from ripieno.orchestrator.runs.lifecycle.order_sending import build_order, format_options

    state = require_path("state", state)
    order = build_order(
        finish=finish, confirm=confirm, trials=trials, budget_s=budget_s, stop_trial=stop_trial, add=add
    )
    if access is not None or should_ask_controller([run], state):
        try:
            return _send_to_controller(run, format_options(order), state, access)
        except (NotSubmitted, ControllerUnreachable) as error:
            if access is not None or not may_use_local_runs(error, [run], state):
                raise
    return send_local_order(run, state, order)


def _send_to_controller(run: str, options: list[str], state: Path, access: Path | str | None) -> str:
    from ripieno.orchestrator.errors import OrderRefused
    from ripieno.orchestrator.runs.client.controller_client import Client
    from ripieno.orchestrator.runs.client.errors import Refused

    answer = bytearray()
    errors = bytearray()

    def collect(stdout: bytes, stderr: bytes) -> None:
        answer.extend(stdout)
        errors.extend(stderr)

    try:
        code = Client(state, access=access).execute("steer", [run], options, None, collect)
    except Refused as refusal:
        raise OrderRefused(str(refusal)) from None
    if code:
        raise OrderRefused(errors.decode(errors="replace").strip())
    return answer.decode(errors="replace").strip()
