"""Tasks whose steps go wrong in ways that a GPU's worker finds only some steps later."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno.trainers import Task, Weighted
from tests.support.device_usage_task import Layers

SAMPLES = 400
MARKED = 123


class Numbered(Task):
    """A sample is its inputs, its class and its number."""

    model = Layers.model

    def data(self, split):
        generator = torch.Generator().manual_seed(len(str(split)))
        inputs = torch.randn(SAMPLES if split == "train" else 20, 64, generator=generator)
        return TensorDataset(inputs, inputs[:, :10].argmax(1), torch.arange(len(inputs)))

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def metrics(self, model, batch):
        return {"loss": Numbered.loss(self, model, batch)}


class Poisoned(Numbered):
    """The loss of the marked sample's batch is NaN."""

    def loss(self, model, batch):
        return super().loss(model, batch) * torch.where((batch[2] == MARKED).any(), torch.nan, 1.0)


class Unlabeled(Numbered):
    """The marked sample's pass counts no target, so its mean and its gradient are NaN."""

    def loss(self, model, batch):
        counted = (batch[1] > 1) & (batch[2] != MARKED).all()
        losses = nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")
        return Weighted((losses * counted).sum() / counted.sum(), counted.sum())


class Thawing(Numbered):
    """From the marked sample on, the forward pass modifies a frozen weight, unseen by autograd's version counter."""

    def loss(self, model, batch):
        model[1][0].weight.data.mul_(torch.where((batch[2] == MARKED).any(), 0.5, 1.0))
        return super().loss(model, batch)


class Holding(Task):
    """It holds its data, statistics that `data` fills, a criterion with weights, and a teacher."""

    model = Layers.model
    smoothing = (torch.tensor(0.5), torch.linspace(0, 1, 10))

    def __init__(self):
        self.inputs = torch.randn(20_000, 64, generator=torch.Generator().manual_seed(0))
        self.criterion = nn.CrossEntropyLoss(weight=torch.linspace(1, 2, 10))
        self.helpers = {"teacher": nn.Linear(64, 10).requires_grad_(False), "factor": 0.1}
        self.mean = self.inputs.mean(0)

    def data(self, split):
        first = {"train": 0, "validation": 200, "test": 400}[split]
        inputs = torch.from_numpy(self.inputs[first : first + 200].numpy() - self.mean.numpy())
        return TensorDataset(inputs, inputs[:, :10].argmax(1))

    def loss(self, model, batch):
        inputs, targets = batch
        outputs = model(inputs) + self.smoothing[0] * self.smoothing[1]
        distance = (outputs - self.helpers["teacher"](inputs + self.mean)).square().mean()
        return self.criterion(outputs, targets) + self.helpers["factor"] * distance


class Teaching(Holding):
    """Its teacher also labels the data."""

    def data(self, split):
        inputs, _ = super().data(split).tensors
        return TensorDataset(inputs, self.helpers["teacher"](inputs).argmax(1))


class Centering(nn.Linear):
    """It assigns its running mean without detaching it."""

    def __init__(self):
        super().__init__(64, 10)
        self.register_buffer("center", torch.zeros(10))

    def forward(self, inputs):
        outputs = super().forward(inputs)
        if self.training:
            self.center = 0.9 * self.center + 0.1 * outputs.mean(0)
        return outputs - self.center


class Centered(Numbered):
    def model(self):
        return Centering()
