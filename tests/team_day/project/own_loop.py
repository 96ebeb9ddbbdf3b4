"""A script that fits the line on two ranks."""

import sys

import torch
from line import Line
from torch.utils.data import DataLoader, DistributedSampler
from work import work

from ripieno.distributed import BackupWorkers, balance, init_process_group

run, epochs, batch_s, lr = sys.argv[1:]
work(run, 0)
init_process_group()
line = Line().model()
data = Line().data("train")
loader = DataLoader(data, batch_size=32, sampler=DistributedSampler(data))
optimizer = torch.optim.SGD(line.parameters(), lr=float(lr), momentum=0.5)
model = BackupWorkers(line, optimizer, quorum="full")
for epoch in model.epochs(int(epochs)):
    loader.sampler.set_epoch(epoch)
    for step in balance(loader, model):
        for inputs, targets in step:
            work(run, int(batch_s))
            (torch.nn.functional.mse_loss(model(inputs), targets) * step.weight).backward()
        optimizer.step()
        optimizer.zero_grad()
print(f"result={line.weight.item()}")
