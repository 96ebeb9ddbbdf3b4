"""The check that a trusted reader makes before it opens a confined run's folder."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

from ripieno.orchestrator.engine.storage.engine_files import get_own_folder
from ripieno.orchestrator.engine.storage.run_folder import STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.errors import BadInput

OUTPUTS = ("trials", "checkpoints", "autosave", "values")
"""The large parts of a run's folder, which no page shows."""


class OutsideLink(BadInput):
    """A confined run has left a link that its reader would follow with more rights. The argument is its path."""

    def __str__(self) -> str:
        return (
            f"{self.args[0]} is a symbolic link that leads out of its run's folder, so the run is not read. Have the "
            "run copy the file instead, or ask an operator to delete the link."
        )


def require_no_outside_links(folder: Path, skipped: Collection[str] = ()) -> None:
    """Raise OutsideLink for such a link in a confined run or its stages, except in their `skipped` subfolders."""
    state = folder.parent.resolve()
    stage = STAGE_NAME_PATTERN.fullmatch(folder.name)
    names = [folder.name, *([stage["chain"]] if stage else [])]
    chain = next((name for name in names if get_own_folder(state / "controller", name).is_dir()), None)
    if chain is None:
        return
    own = [state / chain, *state.glob(f"{chain}.*-*")]
    for top in own:
        for parent, folders, files in os.walk(top):
            if Path(parent) == top:
                folders[:] = [name for name in folders if name not in (*skipped, RunFolder(top).work.name)]
            for link in filter(Path.is_symlink, (Path(parent, name) for name in (*folders, *files))):
                if not any(map(Path(os.path.realpath(link)).is_relative_to, own)):
                    raise OutsideLink(str(link.relative_to(state)))
