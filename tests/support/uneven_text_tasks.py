"""Tagging of sequences of very unequal length, with losses that do and do not depend on the batch."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy, pad
from torch.nn.utils.rnn import pad_sequence

from ripieno import Task, Weighted


class Tagging(Task):
    def model(self, dropout=0.0):
        return nn.Sequential(nn.Embedding(20, 8), nn.Dropout(dropout), nn.Tanh(), nn.Linear(8, 20))

    def data(self, split):
        generator = torch.Generator().manual_seed(len(split))
        lengths = (2 + 60 * torch.rand(99, generator=generator) ** 3).long().tolist()
        return [torch.randint(1, 20, (length,), generator=generator) for length in lengths]

    def sample_costs(self, data):
        return [len(words) for words in data]

    def collate(self, samples):
        return pad_sequence(samples, batch_first=True)

    def loss(self, model, batch):
        return Weighted(cross_entropy(model(batch).transpose(1, 2), batch, ignore_index=0), batch.ne(0).sum())

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch)}


class ShortUnlabeled(Tagging):
    def loss(self, model, batch):
        return super().loss(model, batch * (torch.arange(batch.shape[1]) > 1))


class WrongCosts(Tagging):
    def sample_costs(self, data):
        return [index % 17 for index in range(len(data))]


class TokenMean(Tagging):
    def loss(self, model, batch):
        return super().loss(model, batch).mean


class Contrastive(Tagging):
    def loss(self, model, batch):
        return cross_entropy(model(batch[:, 0]) @ model(batch[:, 1]).T, torch.arange(len(batch)))


class Normalized(Tagging):
    def model(self):
        return nn.Sequential(nn.Embedding(20, 20), nn.BatchNorm1d(20))

    def loss(self, model, batch):
        return cross_entropy(model(batch.flatten()), batch.flatten())


class FixedLength(Tagging):
    def collate(self, samples):
        return torch.stack([pad(words, (0, 64 - len(words))) for words in samples])


class Squeezing(Tagging):
    def loss(self, model, batch):
        return super().loss(model, batch.squeeze())


class Costless(Tagging):
    sample_costs = Task.sample_costs
