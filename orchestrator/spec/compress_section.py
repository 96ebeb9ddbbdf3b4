"""The `compress` section: post-training compression of a model."""

from __future__ import annotations

from itertools import product
from math import prod
from typing import Annotated, Any

from pydantic import Field, JsonValue, field_validator

from ripieno.orchestrator.spec.merge_section import Recipes, normalize_methods
from ripieno.orchestrator.spec.shared_sections import ByMetric, VerbSection, Workers

Pattern = Annotated[str, Field(min_length=1)]


class Compress(ByMetric, VerbSection):
    """Compression of a trained model into a smaller file."""

    workers: Workers = Field(
        default=2, description="number of worker processes that build and evaluate compressed models"
    )
    start: str | None = Field(
        default=None,
        min_length=1,
        description="the model to compress: run:RUN, mlflow:RUN_ID, models:/NAME@ALIAS, hf:OWNER/NAME, a "
        ".safetensors file or a folder of shards. Default: the previous stage's model",
    )
    method: Recipes = Field(
        default=[{"round": {"step": [0.03, 0.12, 0.25, 0.5, 0.8]}, "entropy": {}}],
        description="compression method, written as a name or as {name: {option: value}}. To apply several methods "
        "together, write {name1: {…}, name2: {…}}. To compare alternatives, give a list of methods, or a list of "
        "values for an option",
    )
    max_loss: float = Field(
        default=0.01,
        ge=0,
        le=1e9,
        description="how much worse the validation metric may become through compression, as an absolute difference "
        "from the original model. For example, 0.01 allows accuracy to fall from 0.90 to 0.89",
    )
    layers: list[Pattern] = Field(
        default=["*"],
        min_length=1,
        max_length=1000,
        description="parameters to compress, as name patterns such as 'encoder.*'",
    )
    skip: list[Pattern] = Field(
        default=[], max_length=1000, description="parameters to store unchanged, as name patterns such as '*.bias'"
    )
    calibration_samples: int = Field(
        default=512,
        ge=1,
        le=1_000_000,
        description="number of training samples given to the compression methods that need data",
    )

    @field_validator("method", mode="before")
    @classmethod
    def _normalize_methods(cls, value: Any) -> Any:
        return normalize_methods(value)

    @property
    def independent(self) -> bool:
        return True

    def count_candidates(self) -> int:
        """Return the length of `list_candidates`, without expanding the grid."""
        return sum(
            prod(len(value) for options in entry.values() for value in options.values() if isinstance(value, list))
            for entry in self.method
        )

    def list_candidates(self) -> list[dict[str, dict[str, JsonValue]]]:
        """Return each candidate's options by method. Keys are sorted, because a stored spec may lose their order."""
        return [
            dict(zip(sorted(entry), options, strict=True))
            for entry in self.method
            for options in product(*(_expand_options(entry[name]) for name in sorted(entry)))
        ]


def _expand_options(options: dict[str, JsonValue]) -> list[dict[str, JsonValue]]:
    names = sorted(options)
    lists = (value if isinstance(value := options[name], list) else [value] for name in names)
    return [dict(zip(names, values, strict=True)) for values in product(*lists)]
