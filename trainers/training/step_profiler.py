"""A `torch.profiler` trace of chosen training steps."""

from __future__ import annotations

import os
from pathlib import Path
from socket import gethostname
from tempfile import TemporaryDirectory

import torch

from ripieno._shared.run_logging import log_file
from ripieno.trainers.model_execution_options import ProfileOptions


class StepProfiler:
    """Counts a process's training steps, and logs the trace of the chosen ones to the run."""

    def __init__(self) -> None:
        self._step = 0
        self._recording: torch.profiler.profile | None = None

    def begin_step(self, options: ProfileOptions) -> None:
        """Mark the start of a step, which is also the end of the previous one."""
        self._step += 1
        if self._step == options.start:
            memory = options.memory
            self._recording = torch.profiler.profile(record_shapes=memory, profile_memory=memory, acc_events=True)
            self._recording.start()
        elif self._step == options.start + options.steps:
            self.finish()

    def finish(self) -> None:
        """Log the steps recorded so far, if any."""
        recording, self._recording = self._recording, None
        if recording is None:
            return
        recording.stop()
        with TemporaryDirectory() as folder:
            file = Path(folder) / "trace.json.gz"
            recording.export_chrome_trace(str(file))
            log_file(file, f"profile/{gethostname()}-{os.getpid()}.json.gz")
