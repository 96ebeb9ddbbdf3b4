"""Classification of texts of unequal length by a model that is large enough to gain from passes by length."""

from typing import ClassVar

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from ripieno import Each, Task, Total
from ripieno.trainers.tasks.federated_client import get_federated_client

PASSES: list[tuple[bool, int, int, int]] = []
"""Each forward pass of this process: whether it trained, its rows, its tokens with padding, and without."""


class Pooled(nn.Module):
    def __init__(self, width, pooling, norm, dropout):
        super().__init__()
        self.embedding = nn.Embedding(30, width, padding_idx=0)
        self.hidden, self.dropout, self.head = nn.Linear(width, width), nn.Dropout(dropout), nn.Linear(width, 3)
        self.norm = nn.BatchNorm1d(width) if norm else nn.Identity()
        self.pooling = pooling
        self.register_buffer("calls", torch.zeros(()))
        nn.init.zeros_(self.hidden.bias)

    def forward(self, ids):
        PASSES.append((self.training, len(ids), ids.numel(), int(ids.count_nonzero())))
        mask = ids.ne(0)[..., None]
        states = self.dropout(self.hidden(self.embedding(ids)).tanh())
        if self.pooling == "position":  # right only if the padding is on the right
            states = states * (1 + torch.arange(ids.shape[1])[:, None] / 100)
        if self.pooling == "counting" and self.training:
            self.calls += 1
        total = states.sum(1) if self.pooling == "unmasked" else (states * mask).sum(1)  # equal while the bias is 0
        return self.head(self.norm(total / mask.sum(1)))


class Texts(Task):
    sizes: ClassVar = {"train": 64, "validation": 300, "test": 40}
    longest = 400

    def model(self, width=256, pooling="masked", norm=False, dropout=0.0):
        return Pooled(width, pooling, norm, dropout)

    def data(self, split):
        generator = torch.Generator().manual_seed(len(split))
        lengths = (2 + self.longest * torch.rand(self.sizes[split], generator=generator) ** 4).long().tolist()
        texts = [torch.randint(1, 30, (length,), generator=generator) for length in lengths]
        return [(ids, int(ids[0]) % 3) for ids in texts]

    def collate(self, samples):
        ids, labels = zip(*samples, strict=True)
        return pad_sequence(ids, batch_first=True), torch.tensor(labels)

    def sample_costs(self, data):
        return [len(ids) for ids, _ in data]


class Costless(Texts):
    sample_costs = Task.sample_costs


class Short(Texts):
    longest = 12


class Cropped(Texts):
    def __init__(self, longest: int = 400):
        self.longest = longest


class TrainingCostsOnly(Texts):
    def sample_costs(self, data):
        return super().sample_costs(self.data("train"))


class LeftPadded(Texts):
    def collate(self, samples):
        ids, labels = zip(*samples, strict=True)
        return pad_sequence(ids, batch_first=True, padding_side="left"), torch.tensor(labels)


class Sorted(Texts):
    def collate(self, samples):
        return super().collate(sorted(samples, key=lambda sample: -len(sample[0])))


class OwnLoss(Texts):
    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1], label_smoothing=0.1)


class ClassWeights(Texts):
    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1], torch.tensor([1.0, 1.0, 3.0]))


class LongIgnored(Texts):
    """Only texts that are longer than any compared one have no label."""

    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1].masked_fill(batch[0].count_nonzero(1) > 250, -100))


class Hardest(Texts):
    def loss(self, model, batch):
        losses = cross_entropy(model(batch[0]), batch[1], reduction="none")
        return losses.topk(min(8, len(losses))).values.mean()


class Contrastive(Texts):
    def loss(self, model, batch):
        outputs = model(batch[0])
        return cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))


class ByClient(Texts):
    def loss(self, model, batch):
        outputs = model(batch[0])
        return cross_entropy(outputs, batch[1]) + (outputs.std() if get_federated_client() else 0)


class Hooked(Texts):
    def after_step(self, model, step):
        model.head.weight.data.clamp_(-1, 1)


class Ranked(Texts):
    """Its summary depends on the order of the rows."""

    def metrics(self, model, batch):
        outputs = model(batch[0])
        counts = Total(torch.bincount(outputs.argmax(1), minlength=3))
        return {"loss": cross_entropy(outputs, batch[1]), "scores": Each(self.select(outputs, batch)), "counts": counts}

    def select(self, outputs, batch):
        return outputs[:, 0]

    @staticmethod
    def summary(metrics):
        scores = metrics["scores"]
        return {"trend": float((scores * torch.linspace(0, 1, len(scores))).mean()), "zeros": int(metrics["counts"][0])}


class FilteredRows(Ranked):
    def select(self, outputs, batch):
        return outputs[batch[1] > 0, 0]


class Precision(Texts):
    def metrics(self, model, batch):
        outputs = model(batch[0])
        found = outputs.argmax(1) == 0
        precision = int((found & (batch[1] == 0)).sum()) / max(int(found.sum()), 1)
        return {"loss": cross_entropy(outputs, batch[1]), "precision": precision}


class ClassesOnly(Texts):
    def predict(self, model, batch):
        return {"prediction": model(batch[0]).argmax(1)}


class PaddedColumn(Texts):
    def predict(self, model, batch):
        return {"score": model(batch[0])[:, 0], "tokens": batch[0].float()}
