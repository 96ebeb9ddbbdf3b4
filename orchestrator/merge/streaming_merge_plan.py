"""The plan and output digests of a streaming merge, which has no task."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.merge_section import SourceFile
from ripieno.trainers.merging import Plan, Source, align_plan, get_method, open_source


def build_merge_plan(spec: Spec) -> Plan:
    """Build the plan from a spec whose sources are resolved to files. Raises SourceInvalid."""
    merge = spec.merge
    assert merge is not None
    ((name, options),) = merge.grid
    method = get_method(name)
    base = None if merge.base is None else _open_file(merge.base)
    sources = tuple(_open_file(source, base) for source in merge.sources)
    plan = Plan(method, method.options(options), sources, base if method.needs_base else None, merge.max_worker_count)
    return align_plan(plan)


def get_file_digests(manifest: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the SHA-256 of each output file in a `merge_to_folder` manifest, by name."""
    return {Path(file["path"]).name: file["sha256"] for file in manifest["files"]}


def compute_merge_digest(manifest: Mapping[str, Any]) -> str:
    """Return one digest for the output: that of the only file, or the hash of all files' digests in order."""
    digests = [*get_file_digests(manifest).values()]
    return digests[0] if len(digests) == 1 else sha256("".join(digests).encode()).hexdigest()


def _open_file(source: str | SourceFile, base: Source | None = None) -> Source:
    assert isinstance(source, SourceFile), "the run's spec names files"
    return open_source(source.name or source.path, Path(source.path), base)
