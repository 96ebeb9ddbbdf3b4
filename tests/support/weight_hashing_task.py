"""The multi-node benchmark's task, with a record of the weights that each training pass used."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from tempfile import gettempdir

from torch import Tensor, nn

from benchmarks.multi_node.model_and_data import SleepingMlp
from benchmarks.multi_node.task import Sleeping

HASHES = "hashes"
"""A file in each host's TMPDIR, with a line `process id, hash` for each pass."""


class HashingMlp(SleepingMlp):
    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            weights = b"".join(parameter.detach().numpy().tobytes() for parameter in self.parameters())
            with Path(gettempdir(), HASHES).open("a") as file:
                file.write(f"{os.getpid()} {hashlib.sha256(weights).hexdigest()}\n")
        return super().forward(inputs)


class Hashing(Sleeping):
    def model(self, parameters: int, compute_s: float) -> nn.Module:
        return HashingMlp(parameters, compute_s)
