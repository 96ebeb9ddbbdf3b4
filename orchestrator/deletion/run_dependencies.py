"""Which runs of a state folder read the files of which others."""

from __future__ import annotations

import json
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from ripieno.orchestrator.replay.run_status import find_engine, is_held_elsewhere
from ripieno.orchestrator.spec import SECTIONS
from ripieno.orchestrator.storage.run_folder import RUN_NAME_PATTERN, STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.storage.run_lookup import LAST, NoSuchRun, find_run, get_start_time_s, list_run_folders

REFERENCE = re.compile(rf"(?:run|search|start):({RUN_NAME_PATTERN.pattern})")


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
