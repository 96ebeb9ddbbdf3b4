"""The code that the users in the web UI's browser tests run."""

import math
import os
import time
from pathlib import Path

from tests.support import digits_task


class Digits(digits_task.Digits):
    """Each batch takes long enough for an injected straggler to stand out on a busy machine."""

    def loss(self, model, batch):
        time.sleep(0.03 * model.training)
        return super().loss(model, batch)


class BadLabels(digits_task.Digits):
    """Passes the dry run and fails later, with the file that the variable SHARD_FILE names."""

    batches = 0

    def loss(self, model, batch):
        BadLabels.batches += model.training
        if BadLabels.batches > 40:
            print(f"reading {os.environ['SHARD_FILE']}")
            raise ValueError(f"{os.environ['SHARD_FILE']} has the label 11, but the model has 10 classes")
        return super().loss(model, batch)


class Held(digits_task.Digits):
    """Passes the dry run, and then barely advances until the working directory has the file `release`."""

    batches = 0

    def loss(self, model, batch):
        Held.batches += model.training
        if model.training and Held.batches > 40 and not Path("release").exists():
            time.sleep(2)
        return super().loss(model, batch)


def tune(config):
    """A loss that depends mostly on the learning rate."""
    return {"loss": 0.1 + (math.log10(config["lr"]) + 2.5) ** 2 / 4 + config["dropout"] / 10 + 0.02 / config["layers"]}
