"""Every task of examples/gallery passes the dry run with its spec."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.orchestrator.runs.preflight import check
from tests.support.soak_marks import soak_only

GALLERY = Path(__file__).parents[2] / "examples" / "gallery"
FEW = ("forecast", "gan", "tagging")
"""Data of one's own, several optimizers, batches that are padded."""


@pytest.mark.parametrize("name", [*FEW, *soak_only(*sorted({file.stem for file in GALLERY.glob("*.yaml")} - {*FEW}))])
def test_the_task_passes_the_dry_run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(GALLERY))
    check(GALLERY / f"{name}.yaml", [f"state={tmp_path}"])
