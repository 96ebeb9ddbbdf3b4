"""Resolution of `run:last` in a spec's first stage, before its chain has a folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.storage.run_lookup import LAST, list_run_folders
from ripieno.orchestrator.spec import Spec

REFERENCES = (f"run:{LAST}", f"start:{LAST}")
MODEL_KEYS = ("start", "base", "sources")


def resolve_last(spec: Spec, before: str = "") -> Spec:
    """Replace `last` in model references by the newest run, or by the one that precedes the run `before`.

    Later stages are left alone: there, `last` is the preceding stage.
    """
    runs = [folder.name for folder in list_run_folders(Path(spec.state))]
    runs = runs[runs.index(before) + 1 :] if before in runs else runs
    if not runs:
        return spec

    def resolve(value: Any) -> Any:
        if isinstance(value, list):
            return [*map(resolve, value)]
        return value.removesuffix(LAST) + runs[0] if value in REFERENCES else value

    references = {key: getattr(spec.section, key, None) for key in MODEL_KEYS}
    section = spec.section.model_copy(
        update={key: resolve(reference) for key, reference in references.items() if resolve(reference) != reference}
    )
    return spec.model_copy(update={spec.verb: section, "previous": resolve(spec.previous)})
