"""Tasks for sites: one whose data folder sets its sample count, and one that takes no folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch.utils.data import Dataset, Subset

from ripieno.trainers import Split
from tests.support.digits_task import Digits


class OwnDigits(Digits):
    """Uses the first N training samples, where the file `folder`/samples holds N."""

    folder = Path("/nowhere")

    def data(self, split: Split) -> Dataset[Any]:
        whole = super().data(split)
        return Subset(whole, range(int((self.folder / "samples").read_text()))) if split is Split.TRAIN else whole


class NoFolder(Digits):
    """Always uses all training samples."""
