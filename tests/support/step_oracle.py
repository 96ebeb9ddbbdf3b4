"""A task with a fixed batch order, and a plain PyTorch loop that trains it with each step option."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

SAMPLES, BATCH, EPOCHS = 44, 8, 3
SGD = {"name": "sgd", "lr": 0.1, "weight_decay": 0.01}
SCHEDULE = {"name": "ExponentialLR", "gamma": 0.5, "per": "epoch"}


class Ordered(Task):
    """Its first gradients overflow in float16 at the initial loss scale."""

    def model(self):
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))

    def data(self, split):
        inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(list(Split).index(split)))
        return TensorDataset(inputs, inputs.sum(1, keepdim=True) + 3)

    def order(self, data, samples):
        return samples.sort().values

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch[0]).float(), batch[1])


class Clamped(Ordered):
    def after_step(self, model, step):
        model[0].weight.clamp_(-0.2, 0.2)
        step.memory["count"] = step.memory.get("count", torch.zeros(1)) + 1
        assert step.number > 1000 or step.memory["count"] == step.number  # the dry run skips ahead


def train_plainly(options, seed=0):
    torch.manual_seed(seed)
    task = Ordered()
    model, (inputs, targets) = task.model(), task.data(Split.TRAIN).tensors
    optimizer = torch.optim.SGD(model.parameters(), SGD["lr"], weight_decay=SGD["weight_decay"])
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5 if "learning_rate_schedule" in options else 1)
    dtype = getattr(torch, options.get("precision", "float32"))
    scaler = torch.amp.GradScaler("cpu", init_scale=1024, enabled=dtype is torch.float16)
    for _ in range(EPOCHS):
        for batch in torch.arange(SAMPLES).split(BATCH)[: -1 if options.get("drop_last") else None]:
            optimizer.zero_grad()
            for part in batch.split(options.get("micro_batch_size", BATCH)):
                with torch.autocast("cpu", dtype, enabled=dtype is not torch.float32):
                    loss = task.loss(model, (inputs[part], targets[part]))
                scaler.scale(loss * len(part) / len(batch)).backward()
            scaler.unscale_(optimizer)
            if "clip_value" in options:
                nn.utils.clip_grad_value_(model.parameters(), options["clip_value"])
            if "clip_norm" in options:
                nn.utils.clip_grad_norm_(model.parameters(), options["clip_norm"])
            scaler.step(optimizer)
            scaler.update()
            if options.get("hook"):
                model[0].weight.data.clamp_(-0.2, 0.2)
        scheduler.step()
    return model.state_dict()
