"""Scripts whose ranks do not end together."""

import signal
import time
from pathlib import Path

import torch
from torch import nn

from ripieno.distributed import BackupWorkers, init_process_group
from tests.support.own_loops import Faults, get_rank


def take_steps(steps, after_step=bool):
    init_process_group()
    Faults()
    module = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    model = BackupWorkers(module, optimizer)
    while model.step < steps[get_rank()]:
        model(torch.randn(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step(model.step)


def finish_without_replacement():
    def kill(step):
        if step == 4:
            time.sleep(2)  # the engine learns that training has begun
        if step == 5 and get_rank() == 1:
            Path("killed").touch()
            signal.raise_signal(signal.SIGKILL)

    if Path("killed").exists():
        Faults()
        while not Path("result-0.pt").exists():
            time.sleep(0.1)
        init_process_group()
    take_steps([8, 8], kill)
