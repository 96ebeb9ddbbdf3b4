"""Registry of all merge recipes: per-tensor methods, and those that need data or whole models."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

from ripieno._shared.plugins import Registry
from ripieno.trainers.merging.ensembles.ensemble_weight_fitting import Weighting
from ripieno.trainers.merging.errors import MethodUnknown
from ripieno.trainers.merging.method_interface import Option, Recipe, derive_schema
from ripieno.trainers.merging.methods import BUILT_IN_METHODS


@dataclass(frozen=True, slots=True)
class AtlasOptions:
    """Training options of aTLAS."""

    steps: int
    batch_size: int
    lr: float
    weight_decay: float


def atlas_options(
    *,
    steps: Annotated[int, Meta(ge=1)] = 200,
    batch_size: Annotated[int, Meta(ge=1)] = 128,
    lr: Annotated[float, Meta(gt=0, le=10)] = 0.01,
    weight_decay: Annotated[float, Meta(ge=0, le=100)] = 0.1,
) -> AtlasOptions:
    """Declare the options: `steps` AdamW steps on `batch_size` samples. The paper's lr of 0.001 needs epochs."""
    return AtlasOptions(steps, batch_size, lr, weight_decay)


GREEDY_SOUP = Recipe("greedy_soup", "arXiv:2203.05482", needs_base=False, fewest=2, most=None, schema={})
"""Start with the best source on validation data, and add each next best if it strictly improves the mean."""

ENSEMBLE = Recipe(
    "ensemble",
    "Breiman 1996, Stacked regressions",
    needs_base=False,
    fewest=2,
    most=None,
    schema={"weights": Option(Literal[Weighting, "auto"], "exact")},
)
"""A weighted mean of predictions, by default optimal on validation data. As large as all sources together."""

DISTILL = Recipe(
    "distill",
    "arXiv:1503.02531",
    needs_base=False,
    fewest=2,
    most=None,
    schema={
        "weights": Option(Literal["exact", "greedy", "equal"], "exact"),
        "epochs": Option(Annotated[float, Meta(gt=0, le=1e6)], 5.0),
        "lr": Option(Annotated[float, Meta(gt=0, le=10)] | Literal["auto"], "auto"),
        "batch_size": Option(Annotated[int, Meta(ge=1, le=1_000_000_000)], 32),
        "teacher": Option(Annotated[float, Meta(gt=0, le=1)], 0.5),
        "temperature": Option(Annotated[float, Meta(ge=0.1, le=100)], 2.0),
    },
)
"""The best source, trained further toward the predictions of the ensemble of all sources. As large as one source."""

BEST_SOURCE = Recipe("best_source", "", needs_base=False, fewest=1, most=None, schema={})
"""The source that scores best on validation data, unchanged. It wins if no other listed method beats it."""

ATLAS = Recipe(
    "atlas", "arXiv:2407.02880", needs_base=True, fewest=1, most=None, schema=derive_schema(atlas_options), learns=True
)
"""One coefficient per task vector and tensor, learned on training data."""

COUNT = Annotated[int, Meta(ge=1, le=1_000_000)]
DATA_OPTION = {"data": Option(Literal["all", "own"], "all")}
"""Compute a model's statistics on all training data, or only on the part that the dataset assigns to it."""

CORRELATIONS_OPTION = {"correlations": Option(Annotated[float, Meta(ge=0, le=1)], 0.9)}
"""Scale of the off-diagonal Gram entries. Lower values regularize; 0 keeps only the diagonal."""

FISHER = Recipe(
    "fisher",
    "arXiv:2111.09832",
    needs_base=False,
    fewest=2,
    most=None,
    schema={"samples": Option(COUNT, 256), **DATA_OPTION},
    learns=True,
)
"""An average weighted per element by Fisher information."""

REGMEAN = Recipe(
    "regmean",
    "arXiv:2212.09849",
    needs_base=False,
    fewest=2,
    most=None,
    schema={**CORRELATIONS_OPTION, "samples": Option(COUNT, 1000), **DATA_OPTION},
    learns=True,
)
"""Layer weights whose outputs best match each source's, on that source's own layer inputs."""

REGMEAN_PLUSPLUS = Recipe(
    "regmean_plusplus",
    "arXiv:2508.03121",
    needs_base=False,
    fewest=2,
    most=None,
    schema={**CORRELATIONS_OPTION, "samples": Option(COUNT, 1000)},
    learns=True,
)
"""RegMean on the layer inputs of the merged model. Needs separate data per source, or it is the mean."""

GIT_RE_BASIN = Recipe(
    "git_re_basin",
    "arXiv:2209.04836",
    needs_base=False,
    fewest=2,
    most=None,
    schema={},
    learns=True,
    any_start=True,
)
"""The mean of independently trained models after aligning their hidden units."""

RECIPES: Mapping[str, Recipe] = Registry(
    "merge_methods",
    {
        **BUILT_IN_METHODS,
        **{
            recipe.name: recipe
            for recipe in (GREEDY_SOUP, ENSEMBLE, BEST_SOURCE, ATLAS, FISHER, REGMEAN, REGMEAN_PLUSPLUS, GIT_RE_BASIN)
        },
        DISTILL.name: DISTILL,
    },
)


def recipe_of(name: str) -> Recipe:
    """Look up a recipe by name. Raises MethodUnknown."""
    if name not in RECIPES:
        raise MethodUnknown(name, tuple(RECIPES))
    return RECIPES[name]
