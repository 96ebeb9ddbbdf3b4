"""A small byte-level GPT, trained on Python's standard library. Replace the text and the model with your own."""

import sysconfig
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from ripieno import Split, Task

WINDOW = 64
"""Context length in bytes."""

FILES = {Split.TRAIN: "[a-r]*.py", Split.VALIDATION: "s*.py", Split.TEST: "t*.py"}


class MyTask(Task):
    """Next-byte prediction."""

    def model(self, width: int = 64, layers: int = 2, heads: int = 4) -> nn.Module:
        return Gpt(width, layers, heads)

    def data(self, split: Split) -> TensorDataset:
        """Return (inputs, targets) pairs, both int64 [WINDOW]; the targets are shifted by one byte."""
        files = sorted(Path(sysconfig.get_path("stdlib")).glob(FILES[split]))
        limit = 200_000 if split == Split.TRAIN else 20_000  # keeps evaluation quick
        text = b"".join(file.read_bytes() for file in files)[:limit]
        windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().unfold(0, WINDOW + 1, WINDOW)
        return TensorDataset(windows[:, :-1], windows[:, 1:])

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        inputs, targets = batch
        return functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


class Gpt(nn.Module):
    """Maps int64 tokens [batch, window] to logits [batch, window, 256]."""

    def __init__(self, width: int, layers: int, heads: int) -> None:
        super().__init__()
        self.bytes, self.positions = nn.Embedding(256, width), nn.Embedding(WINDOW, width)
        block = nn.TransformerEncoderLayer(width, heads, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(block, layers, nn.LayerNorm(width), enable_nested_tensor=False)
        self.head = nn.Linear(width, 256)

    def forward(self, tokens: Tensor) -> Tensor:
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, device=tokens.device)
        hidden = self.bytes(tokens) + self.positions.weight[:length]
        logits: Tensor = self.head(self.blocks(hidden, mask=mask, is_causal=True))
        return logits
