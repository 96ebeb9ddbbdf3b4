"""Stalls and kills of one rank. The ranks signal each other by files."""

import signal
import time
from pathlib import Path

from tests.scripts.differential.records import VICTIM

CHECKPOINT_STEP = 2
FAULT_STEP = 3
STALL_S = 1.5


class Events:
    """Strikes once, within a pass. Steps are given as the number of completed updates."""

    def __init__(self, event, rank, ranks):
        self._event = event
        self._rank = rank
        self._ranks = ranks
        self._is_replacement = Path("struck").exists()
        if self._is_replacement:
            Path("replaced").touch()

    def enter_pass(self, step):
        self._note_progress(step)  # Lightning counts a step only after `end_step`
        is_due = self._event in ("stall", "kill", "restart") and self._rank == VICTIM and step >= FAULT_STEP
        if not is_due or Path("struck").exists():
            return
        for rank in range(self._ranks):
            _wait_for_file(f"past-checkpoint-{rank}", 30.0)
        Path("struck").touch()
        if self._event == "stall":
            time.sleep(STALL_S)
        else:
            signal.raise_signal(signal.SIGKILL)

    def end_step(self, step):
        self._note_progress(step)
        if self._event != "kill":
            return
        if self._is_replacement:
            Path("rejoined").touch()
        elif step == 1:
            time.sleep(1.0)  # the engine learns that training has begun
        elif Path("struck").exists():  # leave some steps for the replacement
            _wait_for_file("replaced", 30.0)
            _wait_for_file("rejoined", 1.0)

    def _note_progress(self, step):
        if step >= FAULT_STEP:
            Path(f"past-checkpoint-{self._rank}").touch()


def _wait_for_file(name, limit_s):
    ends_s = time.monotonic() + limit_s
    while not Path(name).exists() and time.monotonic() < ends_s:
        time.sleep(0.02)
