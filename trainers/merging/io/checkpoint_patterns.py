"""Patterns such as checkpoint-*, which stand for several models."""

from __future__ import annotations

import os
from glob import glob, has_magic

from ripieno.trainers.merging.checkpoint_order import sort_by_step
from ripieno.trainers.merging.errors import SourceInvalid

REFERENCES = ("run:", "search:", "start:", "mlflow:", "models:", "hf:")


def expand_pattern(model: str) -> list[str]:
    """Return the paths that a pattern matches, in order of their steps. Any other model stands for itself.

    Raises:
        SourceInvalid: The pattern matches nothing.
    """
    if not has_magic(model) or model.startswith(REFERENCES) or os.path.lexists(model):
        return [model]
    matches = glob(os.path.expanduser(model), recursive=True)  # noqa: PTH207, PTH111  may be absolute
    if not matches:
        raise SourceInvalid(model, "the pattern matches no file or folder; check it against the working directory")
    return sort_by_step(matches)
