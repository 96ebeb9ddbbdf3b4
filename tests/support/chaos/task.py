"""A digits task that can be slowed down, and whose workers can be made to return corrupt results."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from tests.support.digits_task import Digits

MEMBER = "RIPIENO_TEST_MEMBER"
"""Environment variable: the worker's name."""

SWITCHES = "RIPIENO_TEST_SWITCHES"
"""Environment variable: a folder of files that switch faults on.

`slow` holds the seconds to add to each batch. `nan-NAME` makes that worker's loss NaN. Without the variable, as in a
replay, there are no faults.
"""

ALL = "all"


class FaultyDigits(Digits):
    """A digits task with the faults that `SWITCHES` selects."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        folder, name = os.environ.get(SWITCHES), os.environ.get(MEMBER, "")
        if folder is None or not model.training:
            return loss
        switches = Path(folder)
        if name:  # not in an engine that recomputes lost values
            with suppress(FileNotFoundError):
                time.sleep(float((switches / "slow").read_text() or 0))
        broken = (switches / f"nan-{name}").exists() or (switches / f"nan-{ALL}").exists()
        return loss * float("nan") if broken else loss
