"""`search.wandb`: the options of a command that is the program of a Weights & Biases sweep."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from ripieno.orchestrator.spec.shared_sections import Section


class GridTermination(Section):
    """Early stopping of a grid's trials, by the rule of `asha`."""

    first: float = Field(gt=0, le=1e6, description="step at which trials are first compared")
    eta: float = Field(default=3.0, ge=1.1, le=100, description="reduction factor: 1 in eta trials passes a comparison")


class WandbOptions(Section):
    """The parts of a sweep that the other keys of `search` cannot express."""

    nested: list[str] = Field(
        default=[], description="prefixes of names in search.space that become dicts in wandb.config"
    )
    q: dict[str, Annotated[float, Field(gt=0, le=1e15)]] = Field(
        default={}, description="ranges of search.space whose values are rounded, each to multiples of this number"
    )
    target: float | None = Field(
        default=None, ge=-1e300, le=1e300, description="value of search.metric at which the search ends"
    )
    early_terminate: GridTermination | None = Field(default=None, description="early stopping for `method: grid`")
