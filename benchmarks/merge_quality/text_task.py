"""MiniLM's last layer and a new head learn which package of Python's standard library a line of documentation is from.

The five layers below are frozen, so their outputs are computed once, and stand in for the text.
"""

from __future__ import annotations

from copy import deepcopy
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.model_compression.task import PACKAGES, Docstrings, read_lines
from ripieno import Split, Task

PARTS = {Split.TRAIN: slice(1000), Split.VALIDATION: slice(1000, 1600), Split.TEST: slice(1600, 3600)}
HEADS = 12
ENCODING_BATCH = 200


@cache
def load_encoder() -> Any:
    from transformers import AutoModel

    return AutoModel.from_pretrained(Docstrings.checkpoint).eval()


@cache
@torch.no_grad()
def encode_split(split: Split) -> TensorDataset:
    """Return the last layer's inputs [N, tokens, width], which are zero for padding, and the classes."""
    from transformers import AutoTokenizer

    rows = read_lines()[PARTS[split]]
    tokenizer = AutoTokenizer.from_pretrained(Docstrings.checkpoint)
    options = {"padding": "max_length", "truncation": True, "max_length": Docstrings.max_length, "return_tensors": "pt"}
    parts = []
    for start in range(0, len(rows), ENCODING_BATCH):
        batch = tokenizer([row["text"] for row in rows[start : start + ENCODING_BATCH]], **options)
        states = load_encoder()(**batch, output_hidden_states=True).hidden_states[-2]
        parts.append(states * batch["attention_mask"][..., None])
    return TensorDataset(torch.cat(parts), torch.tensor([PACKAGES.index(row["label"]) for row in rows]))


class LastLayer(nn.Module):
    """BERT's last layer, pooler and classifier. Only the first token's output is computed, as no other is used."""

    def __init__(self) -> None:
        super().__init__()
        encoder = load_encoder()
        self.layer, self.pooler = deepcopy((encoder.encoder.layer[-1], encoder.pooler))
        self.dropout = nn.Dropout(encoder.config.hidden_dropout_prob)
        self.classifier = nn.Linear(encoder.config.hidden_size, len(PACKAGES))

    def forward(self, states: Tensor) -> Tensor:
        first, attention = states[:, :1], self.layer.attention
        attended = attention.output(self._attend(attention.self, states)[:, None], first)
        output = self.layer.output(self.layer.intermediate(attended), attended)
        logits: Tensor = self.classifier(self.dropout(self.pooler(output)))
        return logits

    def _attend(self, attention: Any, states: Tensor) -> Tensor:
        """Return the first token's attention output. With one query, no token needs its own key or value."""
        keys, values = (linear.weight.unflatten(0, (HEADS, -1)) for linear in (attention.key, attention.value))
        query = attention.query(states[:, 0]).unflatten(1, (HEADS, -1))
        scores = torch.einsum("bhd,hdw->bhw", query, keys) @ states.mT / query.shape[-1] ** 0.5
        shares = scores.masked_fill(~states.any(dim=2)[:, None], -torch.inf).softmax(dim=2)
        output: Tensor = torch.einsum("bhw,hdw->bhd", shares @ states, values).flatten(1) + attention.value.bias
        return output


class Packages(Task):
    def model(self) -> nn.Module:
        return LastLayer()

    def data(self, split: Split) -> TensorDataset:
        return encode_split(Split(split))
