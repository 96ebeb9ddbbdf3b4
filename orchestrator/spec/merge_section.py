"""The `merge` section: model merging and ensembles."""

from __future__ import annotations

from glob import has_magic
from itertools import product
from math import prod
from typing import Annotated, Any, TypeAlias

from pydantic import Discriminator, Field, JsonValue, Tag, WithJsonSchema, field_validator

from ripieno.orchestrator.engine.spaces.merge_search_space import is_range
from ripieno.orchestrator.spec.schema_generation import TrainSection
from ripieno.orchestrator.spec.shared_sections import ByMetric, Optimizer, Section, VerbSection, Workers
from ripieno.orchestrator.spec.train_section import Schedule

ANY_ARCHITECTURE = frozenset({"ensemble", "distill", "best_source"})
"""Methods whose sources may have different architectures."""

AUTO_ENSEMBLE: tuple[tuple[str, dict[str, JsonValue]], ...] = (
    ("ensemble", {"weights": "equal"}),
    ("ensemble", {"weights": "exact"}),
    ("best_source", {}),
)
"""The candidates of an ensemble with `weights: auto`. Equal weights come first, so that they win a tie."""


class SourceOrigin(Section):
    """The place in a checkpoint from which a source's weights were extracted."""

    path: str = Field(min_length=1, description="path of the checkpoint's file or folder")
    key: str = Field(default="", description="keys that lead to the state dict in that file, joined by dots")


class SourceFile(Section):
    """A model on disk, with metadata that the file may lack."""

    path: str = Field(
        min_length=1,
        description="path of a .safetensors file, of a folder of shards, or of a checkpoint file or folder",
    )
    name: str = Field(
        default="", description="name under which this model is shown in the results. Default: the model's path"
    )
    model: dict[str, JsonValue] | None = Field(
        default=None,
        description="arguments of Task.model that this model was built with. Default: the arguments stored in the "
        "file, or merge.model if the file stores none",
    )
    run: str = Field(
        default="",
        description="name or absolute folder of the run that produced this model. It is used only to record where the "
        "model came from",
    )
    averaged: bool = Field(
        default=True,
        description="if false, the model is compared with the result and joins ensembles, but its weights are not "
        "merged with others. The run sets it for a search's winner that was retrained from other initial weights",
    )
    origin: SourceOrigin | None = Field(
        default=None,
        description="checkpoint from which the weights in `path` were extracted. The run fills it in, and uses it "
        "only for results/merge.json",
    )


Source: TypeAlias = Annotated[
    Annotated[str, Tag("<name>"), Field(min_length=1)] | Annotated[SourceFile, Tag("<file>")],
    Discriminator(lambda given: "<file>" if isinstance(given, dict | SourceFile) else "<name>"),
]


class Parents(TrainSection):  # type: ignore[misc]
    """Source models trained in this run, from one base and each with its own data order."""

    count: int = Field(default=4, ge=2, le=10_000, description="number of models to train")
    start_epochs: float = Field(
        default=1.0,
        ge=0,
        le=1e6,
        description="epochs for which the base model is trained before its copies are fine-tuned",
    )
    epochs: float = Field(
        default=1.0, gt=0, le=1e6, description="epochs for which each model is fine-tuned from the base model"
    )
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="optimizer class and its options",
    )
    learning_rate_schedule: Schedule | None = Field(
        default=None, description="learning rate scheduler, which starts again for each model. Default: a constant rate"
    )


Recipes: TypeAlias = Annotated[
    list[dict[str, dict[str, JsonValue]]],
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "minLength": 1},
                {"type": "object", "additionalProperties": {"type": "object"}},
                {"type": "array", "items": {"anyOf": [{"type": "string"}, {"type": "object"}]}},
            ]
        }
    ),
]


class Merge(ByMetric, VerbSection):
    """Model merging and ensembles."""

    workers: Workers = Field(
        default=2,
        description="number of worker processes that build and evaluate merged models. Without a task, this many "
        "tensors are merged in parallel",
    )
    sources: list[Source] = Field(
        default=[],
        max_length=1000,
        description="the models to merge. Each is run:RUN, search:RUN/top:N, mlflow:RUN_ID, models:/NAME@ALIAS, "
        "hf:OWNER/NAME, a .safetensors file, a folder of shards, a pattern such as checkpoint-* (in order of the "
        "steps), or {path: …, model: {…}}. Default: the models trained by merge.parents or by the previous stage",
    )
    base: Source | None = Field(
        default=None,
        description="model that the models in merge.sources were fine-tuned from. It takes the same forms as "
        "merge.sources, and also start:RUN for the initial weights of a run",
    )
    weights_in: str | None = Field(
        default=None,
        min_length=1,
        description="place of the weights in checkpoints that hold several state dicts: a file such as best.pt, a key "
        "such as ema, or both as best.pt:ema. Wildcards are allowed. Default: the only state dict",
    )
    so_far: bool = Field(
        default=False,
        description="if true, a search among the sources need not have finished: its best trials so far are merged, "
        "and a submitted merge does not wait for it",
    )
    parents: Parents | None = Field(
        default=None,
        description="if set, the run trains a base model, fine-tunes several copies of it and merges those copies, "
        "instead of loading existing models",
    )
    method: Recipes = Field(
        default=[{"greedy_soup": {}}],
        description="merge method, written as a name or as {name: {option: value}}. Give a list of methods, or a "
        "list of values for an option, to try each one. Give an option a range, such as {float: [0.1, 0.9]}, to "
        "search it",
    )
    trials: int = Field(
        default=30,
        ge=1,
        le=1000,
        description="maximum number of merged models to try per method, when an option in merge.method is a range to "
        "search",
    )
    negative_flips: float | None = Field(
        default=None,
        ge=0,
        lt=1,
        description="limit on negative flips: the fraction of validation samples that the base model classifies "
        "correctly but the merged model gets wrong. Default: no limit",
    )
    allow_unrelated: bool = Field(
        default=False,
        description="if true, models are merged even if their weights seem to come from different random "
        "initializations",
    )

    @field_validator("method", mode="before")
    @classmethod
    def _normalize_methods(cls, value: Any) -> Any:
        return normalize_methods(value)

    @property
    def recipes(self) -> int:
        """Number of candidates, counting a greedy soup as one. Cost: does not expand the grid."""
        return sum(
            prod(len(value) for value in options.values() if isinstance(value, list))
            * (self.trials if any(map(is_range, options.values())) else 1)
            + (len(AUTO_ENSEMBLE) - 1) * _count_auto_weights(name, options)
            for recipe in self.method
            for name, options in recipe.items()
        )

    @property
    def grid(self) -> list[tuple[str, dict[str, JsonValue]]]:
        """Every (method, options) combination in written order. Each option is a single value or a range."""
        written = [
            (name, dict(zip(options, values, strict=True)))
            for recipe in self.method
            for name, options in recipe.items()
            for values in product(*(value if isinstance(value, list) else [value] for value in options.values()))
        ]
        return [
            candidate
            for name, options in written
            for candidate in (AUTO_ENSEMBLE if _count_auto_weights(name, options) else [(name, options)])
        ]

    @property
    def merges_weights(self) -> bool:
        """True if some method needs sources of one architecture."""
        return any(name not in ANY_ARCHITECTURE for recipe in self.method for name in recipe)

    @property
    def max_sources(self) -> int:
        """Number of sources before they are resolved: N for `search:RUN/top:N`, and 1 for another averaged one."""
        if self.parents is not None:
            return self.parents.count
        return sum(
            count_source_models(source) if isinstance(source, str) else source.averaged for source in self.sources
        )


def _count_auto_weights(method: str, options: dict[str, JsonValue]) -> int:
    weights = options.get("weights") if method == "ensemble" else None
    return (weights if isinstance(weights, list) else [weights]).count("auto")


def count_source_models(source: str) -> int:
    """Return the number of models that a source can expand to: N for `search:RUN/top:N`, else 1."""
    kind, _, rest = source.partition(":")
    number = rest.rpartition("/top:")[2]
    return int(number) if kind == "search" and "/top:" in rest and number.isdecimal() else 1


def has_unknown_count(source: Source) -> bool:
    """Return whether a source is `search:RUN` or a pattern, whose number of models is known once it is resolved."""
    if not isinstance(source, str):
        return False
    return has_magic(source) or (source.startswith("search:") and "/top:" not in source)


def normalize_methods(value: Any) -> Any:
    """Expand the short forms of `method` to a list of {name: options}."""
    values = value if isinstance(value, list) else [value]
    return [{method: {}} if isinstance(method, str) else _fill_empty_options(method) for method in values]


def _fill_empty_options(method: Any) -> Any:
    """Expand `{ties: }` to `{ties: {}}`."""
    return (
        {name: {} if options is None else options for name, options in method.items()}
        if isinstance(method, dict)
        else method
    )
