"""Checks that a submitted run does not interfere with other runs.

Its files must not collide with theirs or with the controller's, and a reference to a run in a remote user's spec must
not silently mean a colleague's run.
"""

from __future__ import annotations

import re
from math import inf
from pathlib import Path, PurePosixPath
from typing import Any

from ripieno.orchestrator.client.errors import Refused
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.errors import RunExists
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names
from ripieno.orchestrator.storage.run_folder import RESERVED_NAMES, RUN_NAME_PATTERN, STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.storage.run_lookup import LAST, NoSuchRun, find_run

SQLITE = "sqlite:///"
MLFLOW_FILES = ("mlflow.db", "mlartifacts")
"""MLflow's files, which may be in the state folder, as with the Helm chart."""

REFERENCE = re.compile(rf"(?P<kind>(run|search|start):)?(?P<run>{RUN_NAME_PATTERN.pattern})(?P<top>/top:\d+)?")
MODEL_KEYS = ("start", "sources", "base", "previous")
RUN_KEYS = {"continues": "train", "start_from": "search"}
"""Keys whose value is a run's name, with the verb of that run."""

FREE_FORM_KEYS = ("model", "space", "environment", "command")


def require_free_name(run: str, spec: Spec, queue: Queue) -> None:
    """Raise BadInput if the name is invalid or reserved, or if its folder belongs to a run outside the queue."""
    if not RUN_NAME_PATTERN.fullmatch(run):
        raise Refused(f"{run[:200]!r} is not a valid run name; use up to 100 letters, digits, '.', '_' and '-'")
    if run.lower() in (*RESERVED_NAMES, *MLFLOW_FILES):
        raise Refused(f"the run name {run!r} is reserved; choose another name")
    files = RunFolder(queue.state / run)
    if files.journal.exists() and queue.find(run) is None:
        raise RunExists(run, str(files.path))
    if (
        (stage := STAGE_NAME_PATTERN.fullmatch(run))
        and (chain := queue.find(stage["chain"]))
        and chain.spec.get("then")
    ):
        raise Refused(
            f"the run name {run!r} is reserved for a stage of the multi-stage run {chain.run}; choose another name"
        )
    for name in list_stage_names(spec, run) if spec.then else ():
        if queue.find(name) is not None:
            raise Refused(f"a stage of {run} would get the same name as the existing run {name}; choose another name")


def require_shared_storage(spec: Spec) -> None:
    """Raise Refused if the spec of an uploaded package would keep its backup or records inside that package."""
    if spec.storage and "://" not in spec.storage and not PurePosixPath(spec.storage).is_absolute():
        raise Refused(
            f"storage: {spec.storage!r} is a relative path, so the backup would end up in the controller's copy of "
            "your code folder. Give an absolute path on the cluster, or a URI such as s3://bucket/runs"
        )
    uri = spec.tracking.uri or ""
    if spec.tracking.enabled and resolve_tracking_uri(uri) != uri:
        raise Refused(
            f"tracking.uri: {uri!r} is a relative path, so the MLflow data would end up in the controller's copy of "
            "your code folder, and be deleted with it. Remove tracking.uri to use the controller's MLflow, or give a "
            "server's URL"
        )


def resolve_tracking_uri(uri: str) -> str:
    """Make a SQLite URI's path absolute, so that it means the same file in every working directory."""
    path = uri.removeprefix(SQLITE)
    return f"{SQLITE}{Path.cwd()}/{path}" if uri.startswith(SQLITE) and not path.startswith(("/", "file:/")) else uri


def resolve_references(value: Any, queue: Queue, user: str, run: str, key: str = "") -> Any:
    """Return the spec of `run`, or its value at `key`, with `last` replaced by the user's previous submission.

    Raises:
        Refused: There is no such submission, or a name would match another run as a prefix.
    """
    if isinstance(value, dict) and key not in FREE_FORM_KEYS:
        return {name: resolve_references(inner, queue, user, run, name) for name, inner in value.items()}
    if isinstance(value, list):
        return [resolve_references(inner, queue, user, run, key) for inner in value]
    found = REFERENCE.fullmatch(value) if isinstance(value, str) else None
    if found is None or key not in (MODEL_KEYS if found["kind"] else RUN_KEYS):
        return value
    if found["run"] != LAST:
        _require_unambiguous(queue, user, found["run"], f"{key}: {value}")
        return value
    verb = "search" if found["kind"] == "search:" else RUN_KEYS.get(key, "")
    if not (previous := _find_previous(queue, user, run, verb)):
        raise Refused(
            f"{key}: {value} cannot be used, because {user} has no earlier run that `{LAST}` could refer to; give a "
            "run's name instead"
        )
    return f"{found['kind'] or ''}{previous}{found['top'] or ''}"


def _find_previous(queue: Queue, user: str, run: str, verb: str) -> str:
    """Return the user's latest run before `run` that has started or still may, preferably of this verb, or ""."""
    before_s = known.submitted_s if (known := queue.find(run)) else inf  # so that submitting again changes nothing
    earlier = [
        entry
        for entry in queue.list_by_user(user)
        if entry.submitted_s < before_s
        and (entry.status not in FINISHED_STATUSES or (queue.state / entry.run).exists())
    ]
    preferred = [entry for entry in earlier if entry.spec.get(verb) is not None and not entry.spec.get("then")]
    return (preferred or earlier)[-1].run if earlier else ""


def _require_unambiguous(queue: Queue, user: str, name: str, subject: str) -> None:
    if (queue.state / name).exists():
        return
    try:
        match = find_run(queue.state, name).name
    except NoSuchRun:  # the run may exist by the time this one starts
        return
    if queue.find(name) is not None:
        raise Refused(f"{subject} names a run that has not started; submit this run when {name} is done")
    stage = STAGE_NAME_PATTERN.fullmatch(match)
    entry = queue.find(match) or (queue.find(stage["chain"]) if stage else None)
    if entry is not None and entry.user != user:
        raise Refused(
            f"{subject} is only an abbreviation of the run {match}, which belongs to another user ({entry.user}); "
            "give the full name"
        )
