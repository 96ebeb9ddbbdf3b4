"""Deletion of runs, which spares the files that other runs and registered models need."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, cached_property
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.orchestrator.engine.journal.engine_presence import find_engine, is_held_elsewhere
from ripieno.orchestrator.engine.storage.mlflow_uris import (
    DATABRICKS,
    choose_registry,
    get_scheme,
    is_missing_database,
    is_unity_catalog,
    make_absolute,
)
from ripieno.orchestrator.engine.storage.run_folder import (
    RESERVED_NAMES,
    RUN_NAME_PATTERN,
    SCRIPT_TASKS,
    STAGE_NAME_PATTERN,
    RunFolder,
)
from ripieno.orchestrator.engine.storage.run_index import INDEX_FILE, RunFacts, Stamp, load_index, save_index, scan_runs
from ripieno.orchestrator.engine.storage.run_lookup import LAST
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.engine.storage.withheld_values import load_spec
from ripieno.orchestrator.runs.location.mlflow_settings import list_exported_uris
from ripieno.orchestrator.runtime.result_files.run_id_file import list_identities
from ripieno.orchestrator.spec import SECTIONS
from ripieno.orchestrator.spec.run_references import list_references

TRASH = ".trash"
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
    for folder in (*graph.list_folders(name), *_list_script_tasks(graph, name)):  # stages first, as they are newer
        if folder.name not in RESERVED_NAMES:
            (graph.state / TRASH).mkdir(0o700, exist_ok=True)
            folder.rename(graph.state / TRASH / secrets.token_hex(8))
    graph.forget(name)


def _list_script_tasks(graph: RunGraph, name: str) -> list[Path]:
    """Return the folder of the task that `ripieno.merge` generated for a run, unless another run uses it too."""
    if not (graph.state / SCRIPT_TASKS).is_dir():
        return []
    modules = {run: facts.module for run, facts in graph.facts.items()}
    others = {module for run, module in modules.items() if graph.get_owner(run) != name}
    folders = (graph.state / SCRIPT_TASKS).glob("*")
    return [folder for folder in folders if folder.name == modules.get(name) and folder.name not in others]


def empty_trash(state: Path) -> None:
    shutil.rmtree(state / TRASH, ignore_errors=True)


def delete_local_runs(state: Path, names: Collection[str], *, check_registry: bool = True) -> Mapping[str, str]:
    """Delete runs of a state folder that has no controller. Return why each of the others was kept."""
    graph, kept = find_obstacles(lambda: RunGraph(state, state / INDEX_FILE), names, check_registry=check_registry)
    for name in set(names) - kept.keys():
        move_to_trash(graph, name)
    graph.save()
    empty_trash(state)
    return kept


def _find_local_obstacles(graph: RunGraph, names: Collection[str]) -> dict[str, str]:
    for name in graph.names.intersection(names):
        graph.read_run(name)
    needed, obstacles = graph.find_needed(graph.list_live()), {}
    for name in names:
        if name not in graph.names:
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
    for run in filter(graph.list_folders, graph.find_dependents(candidates)):
        known = graph.read_run(run)
        names = _list_registered_names(known.spec)
        for uri, registry, run_id in _list_registries(graph.list_folders(run), known):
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
    known = (tracking.get("uri"), tracking.get("registry_uri"), *list_exported_uris())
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


class Submissions(NamedTuple):
    """The names of all runs in a queue, its unfinished runs, and a function that reads any other."""

    names: Collection[str] = ()
    unfinished: Mapping[str, KnownRun] = {}
    read: Callable[[str], KnownRun | None] = lambda name: None


NO_SUBMISSIONS = Submissions()


class RunGraph:
    """The runs in a state folder and in its queue. A chain and its stages count as one run.

    It reads the live runs, what they need, and the runs that have changed. Other facts come from the file `index`.

    Attributes:
        names: Those of all runs, including stages.
        facts: By name, for the runs that have a folder or are unfinished.
    """

    def __init__(self, state: Path, index: Path, submitted: Submissions = NO_SUBMISSIONS) -> None:
        self.state = state.resolve()
        self._index = index
        self._submitted = submitted
        self._path = re.compile(rf"(?<![\w.-]){re.escape(self.state.name)}/+({RUN_NAME_PATTERN.pattern})")
        self._stamps = scan_runs(self.state)
        self._oldest_first = [*reversed(self._stamps)]
        self._runs: dict[str, KnownRun] = {}  # those that have been read
        self.names = {*self._stamps, *submitted.names, *submitted.unfinished}
        self._sorted_names = sorted(self.names)
        stored = load_index(index)
        self.facts = {name: facts for name, facts in stored.items() if facts.stamp == self._stamps.get(name)}
        for name in (self._stamps.keys() - self.facts.keys()).union(submitted.unfinished):
            self.read_run(name)
        self._parts = defaultdict[str, list[str]](list)  # by run: itself and its stages, newest first
        for name in self._stamps:
            self._parts[self.get_owner(name)].append(name)
        if self._select_ended() != stored:
            self.save()

    def save(self) -> None:
        save_index(self._index, self._select_ended())

    def _select_ended(self) -> dict[str, RunFacts]:
        return {name: facts for name, facts in self.facts.items() if name in self._stamps and not facts.is_live}

    def read_run(self, name: str) -> KnownRun:
        """Read a run unless it has been read, and bring its facts up to date."""
        if name not in self._runs:
            run = _read_run(RunFolder(self.state / name))
            queued = self._submitted.unfinished.get(name)
            if queued is None and name in self._submitted.names:
                queued = self._submitted.read(name)
            if queued is not None:
                run = queued._replace(live=queued.live or run.live)
            self._runs[name] = run
            self.facts[name] = self._extract_facts(name, run)
        return self._runs[name]

    def list_folders(self, name: str) -> list[Path]:
        """Return the existing folders of a run, newest first."""
        return [self.state / part for part in self._parts.get(name, ())]

    def forget(self, name: str) -> None:
        """Drop the facts about a deleted run."""
        for part in self._parts.pop(name, ()):
            self.facts.pop(part, None)

    def get_owner(self, name: str) -> str:
        """Return the chain of a stage, or else the run itself, which may merely be named like a stage."""
        could_be_stage = name not in self._submitted.names and name.rpartition("-")[2] in SECTIONS
        stage = STAGE_NAME_PATTERN.fullmatch(name) if could_be_stage else None
        if stage is None or (chain := stage["chain"]) not in self.names:
            return name
        is_chain = self.facts[chain].is_chain if chain in self.facts else self.read_run(chain).spec.get("then")
        return chain if is_chain else name

    def list_live(self) -> set[str]:
        return {self.get_owner(name) for name, facts in [*self.facts.items()] if facts.is_live}

    def find_needed(self, roots: Iterable[str]) -> dict[str, str]:
        """Map these runs, and all that they depend on directly or indirectly, to one of them."""
        return _find_reachable(roots, self._read_needs)

    def find_dependents(self, names: Iterable[str]) -> Collection[str]:
        """Return these runs, and all that depend on them directly or indirectly."""
        referrers = defaultdict[str, set[str]](set)
        for name in [*self.facts]:
            for needed in self._list_needs(name):
                referrers[needed].add(self.get_owner(name))
        return _find_reachable(names, referrers.__getitem__).keys()

    def _read_needs(self, name: str) -> Iterator[str]:
        for part in self.names.intersection([name, *self._parts.get(name, ())]):
            self.read_run(part)
            yield from self._list_needs(part)

    def _list_needs(self, name: str) -> Iterator[str]:
        facts = self.facts[name]
        yield from map(self.get_owner, facts.folders)
        for target in facts.targets:
            yield from map(self.get_owner, self._resolve(target, name))

    def _extract_facts(self, name: str, run: KnownRun) -> RunFacts:
        """Find every run that a string in the spec may refer to, by name or by a path into its folder."""
        targets = {reference.run for reference in list_references(run.spec)} if run.live else set()
        folders = set[str]()
        for key, text in _walk_strings(run.spec):
            targets.update([text] if key == "continues" else REFERENCE.findall(text))
            folders.update(self._path.findall(text))
            if "/" in text and key != "state":
                with suppress(OSError, ValueError):
                    folders.update(Path(os.path.realpath(run.cwd / text)).relative_to(self.state).parts[:1])
        is_chain = bool(run.spec.get("then"))
        return RunFacts(
            self._stamps.get(name, Stamp()),
            is_live=run.live,
            is_chain=is_chain,
            is_search=bool(run.spec.get("search")) and not is_chain,
            targets=frozenset(targets),
            folders=frozenset(folders),
            module=str(run.spec.get("task") or "").partition(":")[0],
        )

    def _resolve(self, target: str, referrer: str) -> list[str]:
        if target == LAST:
            before_ns = self._stamps[referrer].started_ns if referrer in self._stamps else inf
            end = bisect_left(self._oldest_first, before_ns, key=lambda name: self._stamps[name].started_ns)
            return [*self._oldest_first[max(0, end - 1) : end], *self._last_search]
        if target in self.names:
            return [target]
        end = bisect_right(self._sorted_names, target, key=lambda name: name[: len(target)])
        return self._sorted_names[bisect_left(self._sorted_names, target) : end]

    @cached_property
    def _last_search(self) -> list[str]:
        """The run that `search:last` names, if any."""
        searches = [name for name in self._oldest_first if self.facts[name].is_search]
        return (searches or self._oldest_first)[-1:]


def _find_reachable(roots: Iterable[str], list_next: Callable[[str], Iterable[str]]) -> dict[str, str]:
    """Map the roots, and all that can be reached from them, to one of them."""
    reached = {root: root for root in roots}
    pending = [*reached]
    while pending:
        run = pending.pop()
        for other in list_next(run):
            if other not in reached:
                reached[other] = reached[run]
                pending.append(other)
    return reached


def _read_run(files: RunFolder) -> KnownRun:
    spec = None
    with suppress(OSError, ValueError, RecursionError):
        spec = load_spec(files.spec)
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
