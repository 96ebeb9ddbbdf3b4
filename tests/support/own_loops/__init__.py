"""Scripts that train by DDP or by `ripieno.distributed`, with injected faults.

`python -m tests.support.own_loops MODULE:FUNCTION OPTIONS` runs one rank, which saves its result as result-RANK.pt.
"""

import json
import os
import signal
import time
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist


def run_rank(argument):
    entry, options = json.loads(argument)
    module, function = entry.split(":")
    torch.set_num_threads(1)
    result = getattr(import_module(f"{__name__}.{module}"), function)(**options)
    torch.save(result, f"result-{get_rank()}.pt")
    if dist.is_initialized():
        dist.destroy_process_group()


def get_rank():
    return int(os.environ.get("RANK", 0))


class Faults:
    """Slows one rank down, and kills one once. The others then wait until its replacement is about to join."""

    def __init__(self, slow=None, kill=None, at=5, by="SIGKILL"):
        self.slow, self.kill, self.at, self.by = slow, kill, at, by
        self.passes = 0
        self.is_replacement = Path("killed").exists()
        with Path("starts").open("a") as file:
            print(get_rank(), file=file)
        if self.is_replacement:
            Path("restarted").touch()

    def delay(self, *_):
        self.passes += torch.is_grad_enabled()
        if torch.is_grad_enabled() and get_rank() == self.slow:
            time.sleep(0.3)

    def after_step(self, step):
        if self.is_replacement:
            Path("rejoined").touch()
        elif self.kill is not None and step == self.at - 1:
            time.sleep(2)  # the engine learns that training has begun
        elif self.kill == get_rank() and step == self.at:
            Path("killed").touch()
            signal.raise_signal(signal.Signals[self.by])
        elif self.kill is not None and step > self.at + 2:
            while not Path("restarted").exists():
                time.sleep(0.1)
            time.sleep(0 if Path("rejoined").exists() else 1)


def make_tokens(samples):
    """Return sequences whose first token is their index."""
    tokens = torch.randint(128, (samples, 9), generator=torch.Generator().manual_seed(0))
    tokens[:, 0] = torch.arange(samples)
    return tokens


def accept_loss(model):
    """Give a model the verdict of a passed `check_rebatch`, without the passes, which a test would count."""
    from ripieno.orchestrator.scripts.balancing.loop_options import LossKind
    from ripieno.orchestrator.scripts.balancing.rebatch_probe import checked_losses

    checked_losses[model] = LossKind()
    return model
