"""A small causal transformer that takes padded rows, or one row of joined samples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention
from torch.nn.utils.rnn import pad_sequence

LAYERS = 3
WIDTH = 192
HEADS = 3
WORDS = 2048
PADDING = 0


class Texts(NamedTuple):
    """`pairs` has a token and its successor at each position. Attention stays within each of the `spans` of a row."""

    pairs: Tensor
    spans: list[int]


def pad_samples(samples: list[Tensor]) -> Texts:
    return Texts(pad_sequence(samples, batch_first=True, padding_value=PADDING), [max(map(len, samples))])


def join_samples(samples: list[Tensor]) -> Texts:
    return Texts(torch.cat(samples).unsqueeze(0), list(map(len, samples)))


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(WIDTH)
        self.attention_in = nn.Linear(WIDTH, 3 * WIDTH)
        self.attention_out = nn.Linear(WIDTH, WIDTH)
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 4 * WIDTH)
        self.down = nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, hidden: Tensor, spans: Sequence[int]) -> Tensor:
        heads = self.attention_in(self.attention_norm(hidden)).view(*hidden.shape[:2], 3 * HEADS, -1).transpose(1, 2)
        attended = []
        for span in heads.split(spans, dim=2):
            query, key, value = span.chunk(3, dim=1)
            attended.append(scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2))
        hidden = hidden + self.attention_out(torch.cat(attended, dim=1).reshape(hidden.shape))
        output: Tensor = hidden + self.down(gelu(self.up(self.norm(hidden))))
        return output


class LanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH)
        self.layers = nn.ModuleList(Layer() for _ in range(LAYERS))
        self.output = nn.Linear(WIDTH, WORDS)

    def forward(self, texts: Texts) -> Tensor:
        """Return the mean loss over the tokens."""
        inputs, targets = texts.pairs.unbind(2)
        hidden = self.words(inputs)
        for layer in self.layers:
            hidden = layer(hidden, texts.spans)
        return cross_entropy(self.output(hidden).view(-1, WORDS), targets.reshape(-1), ignore_index=PADDING)
