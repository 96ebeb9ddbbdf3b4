"""Deletion of runs, which spares the files that other runs and registered models need."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.orchestrator.replay.run_status import find_engine, is_held_elsewhere
from ripieno.orchestrator.spec import SECTIONS
from ripieno.orchestrator.spec.run_references import list_references
from ripieno.orchestrator.storage.mlflow_uris import (
    DATABRICKS,
    REGISTRY_VARIABLE,
    choose_registry,
    get_scheme,
    is_missing_database,
    is_unity_catalog,
    make_absolute,
)
from ripieno.orchestrator.storage.run_folder import (
    RESERVED_NAMES,
    RUN_NAME_PATTERN,
    SCRIPT_TASKS,
    STAGE_NAME_PATTERN,
    RunFolder,
)
from ripieno.orchestrator.storage.run_lookup import LAST, NoSuchRun, find_run, get_start_time_s, list_run_folders
from ripieno.orchestrator.storage.uris import redact_credentials
from ripieno.orchestrator.tracking.mlflow_variables import TRACKING_VARIABLE
from ripieno.orchestrator.tracking.run_id_file import list_identities

TRASH = ".trash"
MLFLOW_VARIABLES = (TRACKING_VARIABLE, REGISTRY_VARIABLE)
REGISTRY_TIMEOUT_S = 120.0

REFERENCE = re.compile(rf"(?:run|search|start):({RUN_NAME_PATTERN.pattern})")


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
    for folder in (*graph.folders[name], *_list_script_tasks(graph, name)):  # stages first, as they are newer
        if folder.name not in RESERVED_NAMES:
            (graph.state / TRASH).mkdir(0o700, exist_ok=True)
            folder.rename(graph.state / TRASH / secrets.token_hex(8))


def _list_script_tasks(graph: RunGraph, name: str) -> list[Path]:
    """Return the folder of the task that `ripieno.merge` generated for a run, unless another run uses it too."""
    if not (graph.state / SCRIPT_TASKS).is_dir():
        return []
    modules = {run: str(found.spec.get("task")).partition(":")[0] for run, found in graph.runs.items()}
    others = {module for run, module in modules.items() if graph.get_owner(run) != name}
    folders = (graph.state / SCRIPT_TASKS).glob("*")
    return [folder for folder in folders if folder.name == modules.get(name) and folder.name not in others]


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
        names = _list_registered_names(graph.runs[run].spec)
        for uri, registry, run_id in _list_registries(graph.folders[run], graph.runs[run]):
            versions = fetch(uri, registry, names if is_unity_catalog(registry) else ())
            if isinstance(versions, str):
                found[run] = (
                    f"may be needed by a registered model, and the MLflow registry at {redact_credentials(registry)} "
                    f"cannot be checked: {versions}. If that registry no longer exists, pass --without-mlflow (on a "
                    "controller, this needs the `operate` role)"
                )
            elif run_id in versions:
                found[run] = (
                    f"is the source of the registered model {versions[run_id]}; delete that version in MLflow first"
                )
    return found


def _list_registries(folders: Iterable[Path], run: KnownRun) -> Iterator[tuple[str, str, str]]:
    """Yield the tracking URI, registry and MLflow run ID of each place where a run's model may be registered."""
    configured = (run.spec.get("tracking") or {}).get("registry_uri")
    for folder in folders:
        for number, identity in enumerate(list_identities(folder)):
            uri = _complete_uri(identity.uri, run)
            if not identity.run_id or (number and is_missing_database(uri)):  # the folder of runs has been moved
                continue
            used = [_complete_uri(registry, run) for registry in identity.registries]
            by_others = make_absolute(choose_registry(uri, configured), run.cwd)  # a script may register its model
            for registry in dict.fromkeys([uri, *used, by_others]):
                is_legacy = get_scheme(registry) == DATABRICKS and by_others != registry  # most accounts lack it
                is_certain = registry in used or (registry == uri and not is_legacy)
                if is_certain or not (is_legacy or is_missing_database(registry)):
                    yield uri, registry, identity.run_id


def _list_registered_names(spec: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names, without aliases, under which a spec's stages register their models."""
    sections = (stage.get(verb) or {} for stage in (spec, *(spec.get("then") or ())) for verb in SECTIONS)
    return tuple(name.partition("@")[0] for section in sections if (name := section.get("registered_as")))


def _complete_uri(uri: str, run: KnownRun) -> str:
    """Restore a stored URI's credentials, and make a SQLite path absolute."""
    tracking = run.spec.get("tracking") or {}
    known = (tracking.get("uri"), tracking.get("registry_uri"), *map(os.environ.get, MLFLOW_VARIABLES))
    uri = next((whole for whole in known if whole and redact_credentials(whole) == uri), uri)
    return make_absolute(uri, run.cwd)


def _fetch_registered(uri: str, registry: str, names: tuple[str, ...]) -> Mapping[str, str] | str:
    """Return the registered model versions by MLflow run ID, or an error message."""
    if is_missing_database(registry):
        return "the file does not exist"
    request = json.dumps([uri, registry, names])
    command = make_python_command("ripieno.orchestrator.tracking.mlflow_queries", "versions")
    environment = os.environ | make_pythonpath_env() | {"MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1"}
    try:
        done = subprocess.run(
            command,
            input=request,
            env=environment,
            capture_output=True,
            text=True,
            timeout=REGISTRY_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"no answer within {REGISTRY_TIMEOUT_S:g} s"
    if done.returncode:
        return redact_credentials((done.stderr.strip().splitlines() or ["no reason given"])[-1])
    versions: dict[str, str] = json.loads(done.stdout.splitlines()[-1])
    return versions


class KnownRun(NamedTuple):
    """A run's spec as plain data, whether it is running or queued, and its working directory."""

    spec: Mapping[str, Any]
    live: bool
    cwd: Path


class RunGraph:
    """The runs in a state folder and in its queue. A chain and its stages count as one run.

    Attributes:
        runs: By name, including stages.
        folders: The existing folders of each run.
    """

    def __init__(self, state: Path, submitted: Mapping[str, KnownRun]) -> None:
        self.state = state = state.resolve()
        self._submitted = submitted.keys()
        on_disk = {folder.name: folder for folder in list_run_folders(state)}
        self.runs = {name: _read_run(RunFolder(folder)) for name, folder in on_disk.items()}
        for name, run in submitted.items():
            self.runs[name] = run._replace(live=run.live or (name in on_disk and self.runs[name].live))
        self.folders = defaultdict[str, list[Path]](list)
        for name, folder in on_disk.items():
            self.folders[self.get_owner(name)].append(folder)
        self._started_s = {name: get_start_time_s(folder) for name, folder in on_disk.items()}
        self._path = re.compile(rf"(?<![\w.-]){re.escape(state.name)}/+({RUN_NAME_PATTERN.pattern})")
        self._needs = defaultdict[str, set[str]](set)
        for name, run in self.runs.items():
            self._needs[self.get_owner(name)].update(map(self.get_owner, self._find_references(name, run)))

    def get_owner(self, name: str) -> str:
        """Return the chain of a stage, or else the run itself, which may merely be named like a stage."""
        could_be_stage = name not in self._submitted and name.rpartition("-")[2] in SECTIONS
        stage = STAGE_NAME_PATTERN.fullmatch(name) if could_be_stage else None
        return stage["chain"] if stage and (run := self.runs.get(stage["chain"])) and run.spec.get("then") else name

    def list_live(self) -> set[str]:
        return {self.get_owner(name) for name, run in self.runs.items() if run.live}

    def find_needed(self, roots: Iterable[str]) -> dict[str, str]:
        """Map these runs, and all that they depend on directly or indirectly, to one of them."""
        needed = {root: root for root in roots}
        pending = [*needed]
        while pending:
            run = pending.pop()
            for other in self._needs[run] - needed.keys():
                needed[other] = needed[run]
                pending.append(other)
        return needed

    def _find_references(self, name: str, run: KnownRun) -> Iterator[str]:
        """Yield every run that a string in the spec may refer to, by name or by a path into its folder."""
        for reference in list_references(run.spec) if run.live else ():
            yield from self._resolve(reference.run, name)
        for key, text in _walk_strings(run.spec):
            for target in [text] if key == "continues" else REFERENCE.findall(text):
                yield from self._resolve(target, name)
            yield from self._path.findall(text)
            if "/" in text and key != "state":
                with suppress(OSError, ValueError):
                    yield from Path(os.path.realpath(run.cwd / text)).relative_to(self.state).parts[:1]

    def _resolve(self, target: str, referrer: str) -> Iterator[str]:
        if target != LAST:
            yield from [target] if target in self.runs else (name for name in self.runs if name.startswith(target))
            return
        before_s = self._started_s.get(referrer, inf)  # folders are listed newest first
        yield next((name for name, started_s in self._started_s.items() if started_s < before_s), referrer)
        with suppress(NoSuchRun):
            yield find_run(self.state, LAST, "search").name


def _read_run(files: RunFolder) -> KnownRun:
    spec = None
    with suppress(OSError, ValueError, RecursionError):
        spec = json.loads(files.spec.read_bytes())
    live = find_engine(files) is not None or is_held_elsewhere(files)
    return KnownRun(spec if isinstance(spec, dict) else {}, live, Path.cwd())


def _walk_strings(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, Mapping):
        for inner_key, inner in value.items():
            yield from _walk_strings(inner, inner_key)
    elif isinstance(value, list):
        for inner in value:
            yield from _walk_strings(inner, key)
