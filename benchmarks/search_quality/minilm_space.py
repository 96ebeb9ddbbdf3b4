"""A space of smaller versions of a pretrained MiniLM: fewer layers, and narrower MLPs."""

from __future__ import annotations

from typing import Any

from torch import nn

from benchmarks.model_compression.task import Docstrings
from benchmarks.search_quality.spaces import FlopsLimit, Problem


class ShrunkenMinilm(Docstrings):
    """The largest architecture is the checkpoint's, so the shared weights start from it. Embeddings are frozen."""

    def model(self, **config: Any) -> nn.Module:
        model: Any = super().model(ignore_mismatched_sizes=True, **config)
        model.base_model.embeddings.requires_grad_(False)
        shrunken: nn.Module = model
        return shrunken


MINILM = Problem(
    f"{__name__}:ShrunkenMinilm",
    {
        "model.num_hidden_layers": {"choice": [1, 2, 3, 4, 5, 6]},
        "model.intermediate_size": {"choice": [192, 384, 768, 1536]},
    },
    {"model.num_hidden_layers": 3, "model.intermediate_size": 1536},
    FlopsLimit(130_000_000),  # just above three of the checkpoint's six layers
    {"batch_size": 16, "optimizer": {"name": "adamw", "lr": 2e-4, "fused": True}},
)
