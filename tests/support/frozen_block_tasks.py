"""Small models with frozen blocks. A careless cache would train most of them wrongly."""

import random

import numpy as np
import torch
from torch import nn

import ripieno

WIDTH = 8
SHARED = {"scale": 1.0}


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, states):
        return self.function(states)


class Transposed(nn.Sequential):
    def forward(self, states):
        return super().forward(states.mT).mT


class Remembering(nn.Module):
    def forward(self, states):
        self.energy = states.square().mean()
        return states.tanh()


class Scaled(nn.Module):
    def __init__(self, scale):
        super().__init__()
        self.register_buffer("scale", torch.tensor(scale))

    def forward(self, states):
        return states * self.scale


def make_own_noise():
    def add_noise(states):
        generator = torch.Generator().manual_seed(len(states))
        return states + torch.randn(states.shape, generator=generator)

    return Apply(add_noise)


def clamp_long(limit):
    def clamp(states):
        return torch.cat([states[:, :3], states[:, 3:].clamp(-limit, limit)], dim=1) if states.shape[1] > 3 else states

    return Apply(clamp)


MIDDLES = {
    "dropout": lambda: nn.Dropout(0.1),
    "noise from NumPy": lambda: Apply(lambda states: states + np.random.rand()),
    "rare noise": lambda: Apply(lambda states: states + (random.random() < 0.1)),
    "own generator": make_own_noise,
    "BatchNorm": lambda: Transposed(nn.BatchNorm1d(WIDTH)),
    "BatchNorm after dropout": lambda: Transposed(nn.Dropout(0.1), nn.BatchNorm1d(WIDTH)),
    "BatchNorm without statistics": lambda: Transposed(nn.BatchNorm1d(WIDTH, track_running_stats=False)),
    "rescaled outliers": lambda: Apply(lambda states: states / (states.abs().max() - 1).clamp(min=1)),
    "branch on a value": lambda: Apply(lambda states: states / 2 if states.max() > 1.5 else states),
    "centered if large": lambda: Apply(lambda states: states - states.mean(0) if len(states) > 6 else states),
    "mixed rows": lambda: Apply(lambda states: states + 0.1 * states.roll(1, 0)),
    "mixed rows if large": lambda: Apply(lambda states: states.roll(1, 0) if len(states) > 6 else states),
    "mixed positions": lambda: Apply(lambda states: states + states.mean(1, keepdim=True)),
    "remembered tensor": Remembering,
    "global from the batch": lambda: Apply(lambda states: states * SHARED["scale"]),
    "global from a buffer": lambda: Apply(lambda states: states * SHARED["scale"]),
    "changing buffer": lambda: Scaled(1.0),
    "in place": lambda: nn.ReLU(inplace=True),
}


class Net(nn.Module):
    def __init__(self, kind, limit, classes):
        super().__init__()
        self.kind = kind
        middle = clamp_long(limit) if kind == "clamped" else MIDDLES.get(kind, nn.Tanh)()
        self.embedding = nn.Embedding(50, WIDTH).requires_grad_("trained embedding" in kind)
        self.blocks = nn.ModuleList([nn.Linear(WIDTH, WIDTH), middle, nn.Linear(WIDTH, WIDTH)]).requires_grad_(False)
        self.dropout, self.head = nn.Dropout(0.2), nn.Linear(WIDTH, classes)
        self.register_buffer("steps", torch.zeros(()))
        if kind == "pooled padding, zero head":
            nn.init.zeros_(self.head.weight)

    def forward(self, ids, attention_mask=None):
        embedded = self.embedding(ids)
        states = [embedded.detach() if "detached" in self.kind else embedded]
        for block in self.blocks:
            states.append(block(states[-1]))
        top = states[-1] + (states[1] if self.kind == "skip connection" else 0)
        top = top + embedded if "detached" in self.kind else top
        if self.kind == "skip connection for some" and ids[0, 0] % 3 == 0:
            top = top + states[1]
        mask = 1 if "pooled padding" in self.kind else (ids != 0)[..., None]
        if self.kind == "padding after a warm-up":
            mask = mask | (self.steps.add_(self.training) > 6)
        return self.head(self.dropout((top * mask).sum(1)))


class Texts(ripieno.Task):
    def __init__(self, kind: str = "plain"):
        self.kind = kind

    def model(self, limit: float = 0.5, classes: int = 3):
        return Net(self.kind, limit, classes)

    def data(self, split):
        generator = torch.Generator().manual_seed(len(split))
        count = 32 if split == "train" else 8
        return [(torch.randint(1, 50, (3 + n % 5,), generator=generator), n % 3) for n in range(count)]

    def sample_costs(self, data):
        return [len(ids) for ids, _ in data] if self.kind == "lengths from costs" else None

    def collate(self, samples):
        ids, labels = zip(*samples, strict=True)
        side = "left" if self.kind == "left padding" else "right"
        ids = nn.utils.rnn.pad_sequence(ids, batch_first=True, padding_side=side)
        return ids * (torch.rand(ids.shape) > 0.2) if self.kind == "augmentation" else ids, torch.tensor(labels)

    def loss(self, model, batch):
        ids, labels = batch
        if self.kind == "global from the batch":
            SHARED["scale"] = 1 + int(labels.sum()) % 2
        if self.kind == "global from a buffer":
            SHARED["scale"] = 1 + int(model.steps.add_(model.training)) // 6
        features = []
        with model.blocks[0].register_forward_hook(
            lambda *call: (self.kind == "hook" and features.append(call[2])) or None
        ):
            has_mask = self.kind not in ("lengths from costs", "no lengths")
            loss = nn.functional.cross_entropy(model(ids, attention_mask=ids != 0) if has_mask else model(ids), labels)
        if self.kind == "two calls":
            loss = loss + nn.functional.cross_entropy(model(ids % 7 + (ids != 0), attention_mask=ids != 0), labels)
        if self.kind == "changing buffer" and model.training:
            model.blocks[1].scale.mul_(1.05)
        if self.kind == "remembered tensor":
            loss = loss * model.blocks[1].energy
        return loss * features.pop().abs().mean() if features else loss

    def metrics(self, model, batch):
        return {"loss": float(self.loss(model, batch))}
