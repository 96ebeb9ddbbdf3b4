"""The models of a search's best trials in fewer bytes: all but the very best as what they differ from that."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from safetensors import safe_open

from orchestrator.results.finished import Pairs
from trainers.merging import MergeError, describe_bytes, differences, open_source
from trainers.merging.to_residual import Packed, write_residual


def as_residuals(files: Sequence[Path], share: float) -> Pairs:
    """Each of these models but the first becomes a folder of its name, see `write_residual`; says what came of it.

    One stays as it is that has other tensors than the first, or of which there can be no residual in that share.
    """
    best, *others = files
    whole_bytes = sum(file.stat().st_size for file in files)
    packed = [one for file in others if (one := _packed(file, best, share))]
    if not packed:
        return [("kept", "all whole: they have other tensors than the best, or no room in search.residuals.share")]
    now_bytes = sum(file.stat().st_size for file in files if file.exists()) + sum(one.bytes for one in packed)
    least = min(one.kept for one in packed)
    how = "to the last bit" if all(one.exact for one in packed) else f"with {least:.0%} of the squared change or more"
    return [
        ("kept", f"{len(files)} trials in {describe_bytes(now_bytes)}, not {describe_bytes(whole_bytes)}"),
        ("", f"{len(packed)} as what they differ from the best, {how}"),
    ]


def _packed(file: Path, best: Path, share: float) -> Packed | None:
    """The file goes once its folder is there. None: it stays."""
    folder, model, base = file.with_suffix(""), open_source(file.name, file), open_source(best.name, best)
    shutil.rmtree(folder, ignore_errors=True)  # of an engine that was killed here
    if differences([base, model]):
        return None
    try:
        with safe_open(file, "np") as opened:
            packed = write_residual(model, base, folder, share, opened.metadata())
    except MergeError:
        return None
    file.unlink()
    return packed
