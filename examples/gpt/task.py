"""A byte-level GPT, trained on the source code of Python's standard library."""

import sysconfig
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset

from ripieno import Split, Task

EVALUATION_WINDOWS = 200
"""Number of validation windows and of test windows. A limit keeps evaluation quick."""


class Bytes(Task):
    """Next-byte prediction. To use your own text, copy this file and change `text`.

    Attributes:
        window: Context length in bytes.
    """

    window = 128

    def model(self, width: int = 320, layers: int = 8, heads: int = 5) -> Gpt:
        """Build the GPT, with 9,987,200 parameters by default. `width` must be a multiple of `heads`."""
        return Gpt(self.window, width, layers, heads)

    def data(self, split: Split) -> Windows:
        return Windows(self.text(split), self.window, limit=None if split == Split.TRAIN else EVALUATION_WINDOWS)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}

    def text(self, split: Split) -> bytes:
        """Return the split's text. Of every twenty files, one is for validation and one for testing."""
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        splits = {0: Split.VALIDATION, 1: Split.TEST}
        return b"".join(file.read_bytes() for n, file in enumerate(files) if splits.get(n % 20, Split.TRAIN) == split)


class Windows(Dataset[Any]):
    """Fixed-length windows of a text, each with its targets: the same window shifted by one byte."""

    def __init__(self, text: bytes, window: int, limit: int | None = None) -> None:
        """Use at most `limit` windows, or all of them if it is None."""
        data = text if limit is None else text[: limit * window + 1]
        self._text, self._window = torch.frombuffer(bytearray(data), dtype=torch.uint8), window

    def __len__(self) -> int:
        return (len(self._text) - 1) // self._window

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        start = index * self._window
        tokens = self._text[start : start + self._window + 1].long()
        return tokens[:-1], tokens[1:]


class Gpt(nn.Module):
    """A GPT with tied input and output embeddings. Its blocks are in a ModuleList, so FSDP gathers one at a time."""

    def __init__(self, window: int, width: int, layers: int, heads: int) -> None:
        super().__init__()
        self.bytes = nn.Embedding(256, width)
        self.places = nn.Embedding(window, width)  # position embeddings
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(layers))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, 256, bias=False)
        for parameter in self.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=0.02)
        self.head.weight = self.bytes.weight

    def forward(self, inputs: Tensor) -> Tensor:
        """Map int64 bytes [batch, window] to logits [batch, window, 256]."""
        hidden = self.bytes(inputs) + self.places.weight[: inputs.shape[1]]
        for block in self.blocks:
            hidden = block(hidden)
        logits: Tensor = self.head(self.norm(hidden))
        return logits


class Block(nn.Module):
    """A pre-norm transformer block: causal self-attention, then an MLP."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.first, self.second = nn.LayerNorm(width), nn.LayerNorm(width)  # before attention, before the MLP
        self.asked, self.answered = nn.Linear(width, 3 * width), nn.Linear(width, width)  # QKV and output projections
        self.thought = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))  # MLP

    def forward(self, hidden: Tensor) -> Tensor:
        query, key, value = self.asked(self.first(hidden)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        mixed: Tensor = hidden + self.answered(attended.transpose(1, 2).flatten(2))
        update: Tensor = self.thought(self.second(mixed))
        return mixed + update
