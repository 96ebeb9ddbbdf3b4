"""A digits task that a test can slow down or block, to inject faults during a run."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from tests.support.digits_task import Digits

PACE = "RIPIENO_TEST_PACE"
"""Environment variable: a file.

While it exists, each batch takes PACE_S longer; while it contains HOLD, batches block.
"""

PACE_S = 0.1
HOLD = "hold"


class Paced(Digits):
    """A digits task that is throttled by the file PACE."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        file = Path(os.environ.get(PACE, "/nowhere"))
        if file.exists():
            time.sleep(PACE_S)
        while file.exists() and file.read_text() == HOLD:
            time.sleep(0.01)
        return super().loss(model, batch)
