"""A digits task whose training blocks while a file exists."""

from __future__ import annotations

from pathlib import Path
from textwrap import dedent

BLOCKING_TASK = "held:Held"
"""The task's import path, for specs in the same folder."""

_TASK = """
    import time
    from pathlib import Path

    from tests.support.digits_task import Digits


    class Held(Digits):
        calls = 0

        def loss(self, model, batch):
            self.calls += 1
            while self.calls > 10 and Path(__file__).with_name("hold").exists():  # the dry run makes fewer calls
                time.sleep(0.01)
            return super().loss(model, batch)
"""


def write_blocking_task(folder: Path) -> Path:
    """Write the task into a folder, and create and return the file that blocks it."""
    (folder / "held.py").write_text(dedent(_TASK))
    hold = folder / "hold"
    hold.touch()
    return hold
