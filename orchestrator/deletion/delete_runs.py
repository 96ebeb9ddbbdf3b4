"""The checks before a run is deleted, and the removal of its folders."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Callable, Collection, Mapping
from functools import cache
from pathlib import Path

from ripieno.cluster.child_entry_points import make_python_command, make_pythonpath_env
from ripieno.orchestrator.deletion.run_dependencies import KnownRun, RunGraph
from ripieno.orchestrator.storage.run_folder import RESERVED_NAMES
from ripieno.orchestrator.storage.uris import redact_credentials
from ripieno.orchestrator.tracking.run_id_file import load_stored_identity

TRASH = ".trash"
SQLITE = "sqlite:///"
REGISTRY_TIMEOUT_S = 120.0


def find_obstacles(
    load_graph: Callable[[], RunGraph], names: Collection[str], *, check_registry: bool = True
) -> tuple[RunGraph, dict[str, str]]:
    """Return the current graph, and why each of these runs that cannot be deleted must stay."""
    graph = load_graph()
    obstacles = _find_local_obstacles(graph, names)
    candidates = set(names) - obstacles.keys()
    if check_registry and candidates:
        registered = _find_registered(graph, candidates)
        for run, root in graph.find_needed(registered).items():
            if run in candidates:
                obstacles[run] = f"it {registered[run]}" if run == root else f"{root} needs it and {registered[root]}"
        graph = load_graph()  # MLflow took seconds
        obstacles |= _find_local_obstacles(graph, names)
    return graph, obstacles


def move_to_trash(graph: RunGraph, name: str) -> None:
    """Take a run's folders out of the state folder, each atomically. Raises OSError."""
    for folder in graph.folders[name]:  # stages first, as they are newer
        if folder.name not in RESERVED_NAMES:
            (graph.state / TRASH).mkdir(0o700, exist_ok=True)
            folder.rename(graph.state / TRASH / secrets.token_hex(8))


def empty_trash(state: Path) -> None:
    shutil.rmtree(state / TRASH, ignore_errors=True)


def delete_local_runs(state: Path, names: Collection[str], *, check_registry: bool = True) -> Mapping[str, str]:
    """Delete runs of a state folder that has no controller. Return why each of the others was kept."""
    graph, kept = find_obstacles(lambda: RunGraph(state, {}), names, check_registry=check_registry)
    for name in set(names) - kept.keys():
        move_to_trash(graph, name)
    empty_trash(state)
    return kept


def _find_local_obstacles(graph: RunGraph, names: Collection[str]) -> dict[str, str]:
    needed, obstacles = graph.find_needed(graph.list_live()), {}
    for name in names:
        if name not in graph.runs:
            obstacles[name] = "there is no run with exactly this name; `ripieno list` shows all runs"
        elif (chain := graph.get_owner(name)) != name:
            obstacles[name] = f"it is a stage of {chain}; delete {chain} instead"
        elif needed.get(name) == name:
            obstacles[name] = "it has not ended; cancel or stop it first"
        elif name in needed:
            obstacles[name] = f"{needed[name]} needs it and has not ended"
    return obstacles


def _find_registered(graph: RunGraph, candidates: Collection[str]) -> Mapping[str, str]:
    """Describe the runs that are, or need, a candidate and whose model is or may be registered."""
    fetch, found = cache(_fetch_registered), {}
    for run in [*graph.folders]:
        if graph.find_needed([run]).keys().isdisjoint(candidates):
            continue
        for folder in graph.folders[run]:
            uri, run_id = load_stored_identity(folder)
            if not run_id:
                continue
            versions = fetch(_complete_uri(uri, graph.runs[run]))
            if isinstance(versions, str):
                found[run] = (
                    f"may have a registered model, and MLflow at {uri} cannot be checked: {versions}. If that MLflow "
                    "no longer exists, an operator can pass --without-mlflow"
                )
            elif run_id in versions:
                found[run] = (
                    f"is the source of the registered model {versions[run_id]}; delete that version in MLflow first"
                )
    return found


def _complete_uri(uri: str, run: KnownRun) -> str:
    """Restore a stored tracking URI's credentials, and make a SQLite path absolute."""
    configured = (run.spec.get("tracking") or {}).get("uri") or ""
    uri = configured if redact_credentials(configured) == uri else uri
    return f"{SQLITE}{run.cwd / uri.removeprefix(SQLITE)}" if uri.startswith(SQLITE) else uri


def _fetch_registered(uri: str) -> Mapping[str, str] | str:
    """Return the registered model versions by MLflow run ID, or an error message."""
    if uri.startswith(SQLITE) and not Path(uri.removeprefix(SQLITE).partition("?")[0]).is_file():
        return "the file does not exist"
    command = make_python_command("ripieno.orchestrator.tracking.list_registered_models")
    environment = os.environ | make_pythonpath_env() | {"MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1"}
    try:
        done = subprocess.run(
            command, input=uri, env=environment, capture_output=True, text=True, timeout=REGISTRY_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        return f"no answer within {REGISTRY_TIMEOUT_S:g} s"
    if done.returncode:
        return redact_credentials((done.stderr.strip().splitlines() or ["no reason given"])[-1])
    versions: dict[str, str] = json.loads(done.stdout.splitlines()[-1])
    return versions
