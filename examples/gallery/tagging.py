"""Sequence labeling: tag the characters inside brackets, in texts of varying length."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from ripieno import Split, Task, Weighted

PADDING = -100  # label of padding positions


class Tagger(nn.Module):
    """A bidirectional GRU (`reads`) and a linear head (`says`)."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.letters = nn.Embedding(8, width)
        self.reads, self.says = nn.GRU(width, width, batch_first=True, bidirectional=True), nn.Linear(2 * width, 2)

    def forward(self, texts):
        return self.says(self.reads(self.letters(texts))[0]).transpose(1, 2)


class Brackets(Task):
    def model(self, width: int = 16):
        return Tagger(width)

    def data(self, split: Split):
        """Generate texts of the letters 0 to 5 and the brackets 6 and 7. An unclosed bracket is ignored."""
        rng = torch.Generator().manual_seed(list(Split).index(split))
        return [
            self.tag_brackets(torch.randint(8, (int(length),), generator=rng))
            for length in torch.randint(5, 30, (2000,), generator=rng)
        ]

    def tag_brackets(self, text):
        labels, start = torch.zeros_like(text), None
        for index, letter in enumerate(text.tolist()):
            if letter == 6 and start is None:
                start = index
            elif letter == 7 and start is not None:
                labels[start : index + 1], start = 1, None
        return text, labels

    def collate(self, samples):
        texts, labels = zip(*samples, strict=True)
        return pad_sequence(texts, batch_first=True), pad_sequence(labels, batch_first=True, padding_value=PADDING)

    def loss(self, model, batch):
        texts, labels = batch
        logits = model(texts).transpose(1, 2).flatten(0, 1)
        return Weighted(cross_entropy(logits, labels.flatten()), (labels != PADDING).sum())
