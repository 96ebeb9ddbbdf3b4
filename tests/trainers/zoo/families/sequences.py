"""Recurrent models, embeddings, and other readers of sequences and sets."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, ctc_loss
from torch.nn.utils.rnn import PackedSequence, pack_sequence

from tests.trainers.zoo.families.custom_losses import Experts
from tests.trainers.zoo.model_case import CLASSES, SAMPLES, Batch, ModelCase, labeled, tokens

WORDS = tokens(length=6, words=11)
SERIES = labeled(6, 3)


class Recurrent(nn.Module):
    def __init__(self, kind: Any, **options: Any) -> None:
        super().__init__()
        self.reader = kind(3, 5, batch_first=True, **options)
        self.head = nn.LazyLinear(CLASSES)
        with torch.no_grad():
            self(torch.zeros(2, 6, 3))  # gives the lazy layer its shape

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(self.reader(x)[0][:, -1])
        return outputs


class Cells(nn.Module):
    """A cell in a loop, with truncated backpropagation."""

    def __init__(self) -> None:
        super().__init__()
        self.cell, self.head = nn.GRUCell(3, 5), nn.Linear(5, CLASSES)
        self.start = nn.Parameter(torch.zeros(5))

    def forward(self, x: Tensor) -> Tensor:
        state = self.start.expand(len(x), -1)
        for number in range(x.shape[1]):
            state = self.cell(x[:, number], state.detach() if number == 3 else state)
        outputs: Tensor = self.head(state)
        return outputs


class Bag(nn.Module):
    def __init__(self, words: nn.Module) -> None:
        super().__init__()
        self.words, self.head = words, nn.Linear(4, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        read = self.words(x)
        outputs: Tensor = self.head(read.mean(dim=1) if read.dim() == 3 else read)
        return outputs


class CtcModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Conv1d(3, 4, 3, padding=1)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(x.transpose(1, 2))
        return outputs


def ctc(model: nn.Module, batch: Batch) -> Tensor:
    scores = model(batch[0]).permute(2, 0, 1).log_softmax(2)
    lengths = torch.full((len(batch[0]),), 6)
    return ctc_loss(scores, batch[1][:, None] + 1, lengths, torch.ones_like(lengths))


class Graph(nn.Module):
    """Graph convolutions with a sparse adjacency matrix that is rebuilt with the model."""

    def __init__(self, persistent: bool) -> None:
        super().__init__()
        self.register_buffer("adjacency", torch.eye(6).roll(1, 0).to_sparse(), persistent=persistent)
        self.first, self.head = nn.Linear(3, 4), nn.Linear(4, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        nodes = self.first(x).transpose(0, 1).reshape(6, -1)
        spread = torch.sparse.mm(self.adjacency, nodes).view(6, -1, 4).transpose(0, 1)
        outputs: Tensor = self.head(torch.relu(spread).mean(dim=1))
        return outputs


def offsets(generator: torch.Generator) -> Batch:
    return torch.randint(0, 11, (SAMPLES, 6), generator=generator), torch.arange(SAMPLES) % CLASSES


class Packed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.reader, self.head = nn.GRU(3, 5), nn.Linear(5, CLASSES)

    def forward(self, x: PackedSequence) -> Tensor:
        outputs: Tensor = self.head(self.reader(x)[1][0])
        return outputs


def variable_length_series(generator: torch.Generator) -> Batch:
    """Return series, their lengths and two targets."""
    series, classes = SERIES(generator)
    return series, torch.randint(1, 7, (SAMPLES,), generator=generator), classes, series.mean(dim=(1, 2))


def packed(samples: list[Any]) -> dict[str, Any]:
    series, lengths, classes, means = zip(*samples, strict=True)
    cut = [one[:length] for one, length in zip(series, lengths, strict=True)]
    targets = {"class": torch.stack(classes), "mean": torch.stack(means)}
    return {"series": pack_sequence(cut, enforce_sorted=False), "targets": targets}


def two_target_loss(model: nn.Module, batch: Any) -> Tensor:
    outputs, targets = model(batch["series"]), batch["targets"]
    return cross_entropy(outputs, targets["class"]) + (outputs[:, 0] - targets["mean"]).square().mean()


NORMS = "words.weight was modified in the forward"


class NestedLists(nn.Module):
    """Blocks in nested lists: one is repeated, one is tied to an outside layer, and one has experts."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 6)
        twice, tied = nn.Linear(6, 6), nn.Linear(6, 6)
        tied.weight = self.first.weight
        self.pairs = nn.ModuleList(nn.ModuleList([nn.LayerNorm(6), layer]) for layer in (twice, tied, twice))
        self.last = nn.ModuleList([nn.Tanh(), Experts()])

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        for pair in self.pairs:
            norm, layer = pair.children()
            x = x + layer(norm(x))
        for block in self.last:
            x = block(x)
        return x


class CustomEncode(nn.Module):
    """Called through `encode`, with a scalar temperature parameter, like CLIP."""

    def __init__(self) -> None:
        super().__init__()
        self.temperature = nn.Parameter(torch.tensor(0.5))
        self.blocks = nn.ModuleList([nn.Linear(6, 6), nn.Linear(6, CLASSES)])

    def encode(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x).tanh()
        return x / self.temperature


def encode_loss(model: CustomEncode, batch: Batch) -> Tensor:
    return nn.functional.cross_entropy(model.encode(batch[0]), batch[1])


def encode_loss_with_l2(model: CustomEncode, batch: Batch) -> Tensor:
    return encode_loss(model, batch) + 0.1 * sum(parameter.square().sum() for parameter in model.parameters())


CASES = [
    ModelCase("nested module lists", NestedLists, labeled(6)),
    ModelCase("encode instead of forward", CustomEncode, labeled(6), encode_loss),
    ModelCase("regularizer over block parameters", CustomEncode, labeled(6), encode_loss_with_l2),
    ModelCase("lstm", lambda: Recurrent(nn.LSTM, num_layers=2, dropout=0.2), SERIES),
    ModelCase("bidirectional gru", lambda: Recurrent(nn.GRU, bidirectional=True), SERIES),
    ModelCase("rnn", lambda: Recurrent(nn.RNN), SERIES),
    ModelCase("lstm with projection", lambda: Recurrent(nn.LSTM, proj_size=2), SERIES),
    ModelCase("packed sequences, two targets", Packed, variable_length_series, two_target_loss, collate=packed),
    ModelCase("cell in a loop", Cells, SERIES),
    ModelCase("ctc", CtcModel, SERIES, ctc),
    ModelCase("embedding with padding", lambda: Bag(nn.Embedding(11, 4, padding_idx=0)), WORDS),
    ModelCase("embedding bag", lambda: Bag(nn.EmbeddingBag(11, 4)), offsets),
    ModelCase("embedding with max_norm", lambda: Bag(nn.Embedding(11, 4, max_norm=0.5)), WORDS, changes=NORMS),
    ModelCase("embedding within its max_norm", lambda: Bag(nn.Embedding(11, 4, max_norm=99.0)), WORDS),
    ModelCase("graph", lambda: Graph(persistent=False), SERIES),
    ModelCase("persistent sparse buffer", lambda: Graph(persistent=True), SERIES, refused="adjacency is sparse"),
    ModelCase("lazy", lambda: nn.Sequential(nn.Flatten(), nn.LazyLinear(3)), SERIES, refused="lazy module"),
]
