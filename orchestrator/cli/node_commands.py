"""The operator's commands that take the cluster or single nodes out of service, and list the nodes."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from ripieno.orchestrator.cli.admin_commands import connect, format_time, print_table
from ripieno.orchestrator.cli.shared_options import RUNS, Json, State
from ripieno.orchestrator.text_formatting import format_count

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.client.admin_calls import Node
    from ripieno.orchestrator.runs.client.controller_client import Client

Reason = Annotated[
    str, typer.Option(metavar="TEXT", help="Reason for the maintenance, shown to users whose runs have to wait.")
]
NodesOrAll = Annotated[
    list[str] | None, typer.Argument(metavar="[NODE…]", help="Names of nodes. Default: the whole cluster.")
]
POLL_S = 1.0


def nodes(
    faults: Annotated[bool, typer.Option("--faults", help="List the nodes' faults of the last week.")] = False,
    state: State = RUNS,
    json: Json = False,
) -> None:
    """List the nodes with their state, their resources in use, their runs and their speed."""
    records = connect(state).nodes()
    if not faults:
        header = ["node", "state", "GPUs", "CPUs", "GB", "speed", "held by", "reason"]
        print_table(records, header, map(_describe_node, records), "no nodes", json)
        return
    rows = [
        [format_time(fault.at_s), node.name, fault.gpus or "-", fault.run, fault.kind, fault.verdict, fault.message]
        for node in records
        for fault in node.faults
    ]
    header = ["time", "node", "GPU", "run", "kind", "verdict", "message"]
    print_table([node for node in records if node.faults], header, sorted(rows), "no faults", json)


def cordon(
    names: Annotated[list[str], typer.Argument(metavar="NODE…", help="Names of nodes.")],
    reason: Reason = "",
    state: State = RUNS,
) -> None:
    """Give nodes no new work until `ripieno controller release NODE`. Their runs continue."""
    connect(state).cordon_nodes(*names, reason=reason)
    _print_how_to_release(names)


def hold(reason: Reason = "", state: State = RUNS) -> None:
    """Start no more runs until `ripieno controller release`. Running runs continue, and submissions are queued."""
    connect(state).set_maintenance("hold", reason)
    _print_how_to_release(())


def drain(
    names: NodesOrAll = None,
    reason: Reason = "",
    detach: Annotated[bool, typer.Option("--detach", help="Return without waiting for the runs to stop.")] = False,
    state: State = RUNS,
) -> None:
    """Move all runs off some nodes, or hold the queue and stop every run at a snapshot.

    The runs resume on other nodes, or after `ripieno controller release`.
    """
    client = connect(state)
    if names:
        client.cordon_nodes(*names, reason=reason, drain=True)
    else:
        client.set_maintenance("drain", reason)
    reported = 0
    while not detach:
        time.sleep(POLL_S)  # a scheduling pass under way may still start runs
        if not (active := _count_active_runs(client, names or ())):
            print(f"all runs have left {', '.join(names)}" if names else "all runs have stopped")
            break
        if active != reported:
            reported = active
            print(f"waiting for {format_count(active, 'runs')} to {'leave' if names else 'stop'}", flush=True)
    _print_how_to_release(names or ())


def release(
    names: NodesOrAll = None,
    force: Annotated[bool, typer.Option("--force", help="Do not run the controller's --node-check first.")] = False,
    state: State = RUNS,
) -> None:
    """Return nodes to service, or end a hold or drain of the cluster. Exits with 1 if a node fails its check."""
    if force and not names:
        raise typer.BadParameter("--force skips the check of nodes; name the nodes, or remove --force")
    client = connect(state)
    if not names:
        client.set_maintenance("")
        print("queued runs can start")
        if held := [node.name for node in client.nodes() if node.state in ("cordoned", "draining")]:
            print(f"these nodes stay out of service until you release them by name: {' '.join(held)}")
        return
    client.release_nodes(*names, check=not force)
    released = _wait_for_checks(client, names)
    for node in released:
        if node.state == "cordoned":
            print(f"{node.name} stays out of service: {node.reason}. Use --force to skip the check.", file=sys.stderr)
        elif node.state == "absent":
            print(f"{node.name} returns to service when it joins the Ray cluster")
        else:
            print(f"{node.name} is in service" + (f" ({node.reason})" if node.reason else ""))
    raise typer.Exit(1 if any(node.state == "cordoned" for node in released) else 0)


def _wait_for_checks(client: Client, names: Sequence[str]) -> Sequence[Node]:
    polls = 0
    while True:
        found = [node for node in client.nodes() if node.name in names]
        if not (checking := [node.name for node in found if node.state == "checking"]):
            return found
        if polls == 1:
            print(f"waiting for the check of {', '.join(checking)}", flush=True)
        polls += 1
        time.sleep(POLL_S)


def _count_active_runs(client: Client, names: Sequence[str]) -> int:
    if not names:
        return sum(run.status in ("running", "stopping") for run in client.runs())
    return len({holder.run for node in client.nodes() if node.name in names for holder in node.holders if holder.run})


def _print_how_to_release(names: Sequence[str]) -> None:
    if names:
        print(f"no work will start on {', '.join(names)} until you run: ripieno controller release {' '.join(names)}")
    else:
        print("no queued runs will start until you run: ripieno controller release")


def _describe_node(node: Node) -> Sequence[str]:
    def format_use(resource: str, digits: int) -> str:
        used = sum(getattr(holder, resource) for holder in node.holders)
        total = getattr(node, resource)
        return f"{round(used, digits):g}/{round(total, digits):g}" if total else "-"

    return [
        node.name,
        node.state,
        format_use("gpus", 2),
        format_use("cpus", 2),
        format_use("memory_gb", 0),
        "-" if node.speed is None else f"{node.speed:.2f}",
        ", ".join(holder.run or "other Ray jobs" for holder in node.holders) or "-",
        node.reason,
    ]
