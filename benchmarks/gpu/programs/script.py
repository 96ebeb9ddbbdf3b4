"""A DDP script that can be stopped. `python -m programs.script SECONDS` pauses so long in each step until then."""

from __future__ import annotations

import json
import sys
import time
from hashlib import sha256

import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from ripieno import Split
from ripieno.distributed import balance, ignore_state, is_resumed, register_state

from .tasks import BATCH, Dropout

EPOCHS = 20


def main(pause_s: float) -> None:
    torch.backends.cudnn.deterministic = True  # or two uninterrupted runs would differ too
    device = torch.accelerator.current_accelerator()
    assert device is not None
    # A backend that is written in Python keeps its counters in modules, which the audit would take for the script's.
    ignore_state(*(module for name, module in list(sys.modules.items()) if device.type in name.split(".")))
    dist.init_process_group(dist.get_default_backend_for_device(device))
    torch.manual_seed(0)
    data = Dropout().data(Split.TRAIN)
    sampler: DistributedSampler[int] = DistributedSampler(data)
    loader = DataLoader(data, 4 * BATCH, sampler=sampler)
    model = DistributedDataParallel(Dropout().model().to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    run = register_state(model, optimizer)
    for epoch in run.epochs(EPOCHS):
        sampler.set_epoch(epoch)
        print("begins epoch", epoch, flush=True)
        for step in balance(loader, model):
            for images, labels in step:
                loss = cross_entropy(model(images.to(device)), labels.to(device))
                (loss * step.weight).backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0 if is_resumed() else pause_s)
    weights = b"".join(tensor.cpu().numpy().tobytes() for tensor in model.state_dict().values())
    print("RESULT", json.dumps({"device": loss.device.type, "weights": sha256(weights).hexdigest()}), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(float(sys.argv[1]))
