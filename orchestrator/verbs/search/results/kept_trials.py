"""Compact storage of a search's kept models, as residuals from the best one."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from safetensors import safe_open

from ripieno.orchestrator.result_files.writer_interface import Pairs
from ripieno.trainers.merging import MergeError, describe_bytes, differences, open_source
from ripieno.trainers.merging.io.weight_delta_writer import ResidualSummary, write_residual


def store_as_residuals(files: Sequence[Path], share: float) -> Pairs:
    """Replace each model file but the first by a residual folder (see `write_residual`). Return summary rows.

    A file is kept if its tensors differ in name or shape from the first, or if no residual fits in `share`.
    """
    best, *others = files
    whole_bytes = sum(file.stat().st_size for file in files)
    packed = [residual for file in others if (residual := _pack_residual(file, best, share))]
    if not packed:
        return [
            (
                "kept",
                "all trials are stored in full, because their architectures differ from the best trial's or "
                "search.residuals.share is too small",
            )
        ]
    now_bytes = sum(file.stat().st_size for file in files if file.exists()) + sum(residual.bytes for residual in packed)
    min_kept = min(residual.kept for residual in packed)
    method = (
        "lossless"
        if all(residual.exact for residual in packed)
        else f"approximate (each retains at least {min_kept:.0%} of the exact residual's squared norm)"
    )
    return [
        ("kept", f"{len(files)} trials in {describe_bytes(now_bytes)} instead of {describe_bytes(whole_bytes)}"),
        ("", f"{len(packed)} stored as residuals from the best, {method}"),
    ]


def _pack_residual(file: Path, best: Path, share: float) -> ResidualSummary | None:
    """Write the residual folder and then delete the file. Return None if the file is kept."""
    folder, model, base = file.with_suffix(""), open_source(file.name, file), open_source(best.name, best)
    shutil.rmtree(folder, ignore_errors=True)  # left over if an engine was killed here
    if differences([base, model]):
        return None
    try:
        with safe_open(file, "np") as opened:
            packed = write_residual(model, base, folder, share, opened.metadata())
    except MergeError:
        return None
    file.unlink()
    return packed
