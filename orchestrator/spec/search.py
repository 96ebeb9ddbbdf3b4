"""The section `search`: hyperparameters and architecture in one search."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import Field, JsonValue, field_validator

from orchestrator.searching.basis import basis, config_of
from orchestrator.searching.declaration import names, plain, read_space
from orchestrator.searching.direction import Mode
from orchestrator.searching.searchers import SEARCHERS
from orchestrator.spec.autohas import AutohasOptions
from orchestrator.spec.common import DROP_LAST, ByMetric, OneOf, Optimizer, Section, VerbSection, Workers
from orchestrator.spec.declared import one_of
from orchestrator.spec.trainer import TRAINER, Trainer


@one_of({**SEARCHERS, "autohas": AutohasOptions})
class Method(OneOf):
    """How the search goes: a name, or a name with its options."""


class Confirm(Section):
    """The best are trained once more from scratch, and the mean of several seeds decides."""

    top: int = Field(default=3, ge=1, le=10_000, description="configurations, the best of the search")
    seeds: int = Field(default=2, ge=2, le=10_000, description="runs of each, with the same seeds for all")


class Residuals(Section):
    """Kept trials as what they differ from the best one, in fewer bytes."""

    share: float = Field(default=0.0, ge=0, le=1, description="of a model's bytes, for each; 0: what every bit takes")


class Known(Section):
    """A trial of an earlier search."""

    config: dict[str, JsonValue] = Field(description="name -> value, as in the space")
    value: float = Field(ge=-1e300, le=1e300, description="of the metric")


class Search(ByMetric, VerbSection):
    """A search for hyperparameters and architecture."""

    workers: Workers = Field(description="processes that train trials, one each at a time")
    space: dict[str, JsonValue] = Field(
        description="what to search: name -> {float: [low, high]}, {log: [low, high]}, {int: [low, high]} or "
        "{choice: [a, b, …]}; names are model.NAME, optimizer.NAME, batch_size and clip_norm"
    )
    constraints: list[str] = Field(
        default=[],
        max_length=100,
        description="what values have to fulfil together: model.width * model.depth <= 64",
    )
    method: Method = Field(default=Method.model_validate("asha"), description="how the search goes")
    objectives: dict[str, Mode] = Field(
        default={},
        max_length=5,
        description="what trials are weighed by beside the metric: {parameters: min}; also seconds, of training, and "
        "figures of Task.metrics",
    )
    trials: int = Field(
        default=27, ge=1, le=100_000, description="configurations that are begun at most; of pbt, the population"
    )
    epochs: float = Field(
        default=1.0, gt=0, le=1e6, description="passes over the training data that one trial gets at most"
    )
    budget_s: float | None = Field(
        default=None,
        gt=0,
        le=1e9,
        description="seconds after which no trial trains on, though the best are confirmed; null: no limit",
    )
    budget_steps: int | None = Field(
        default=None, ge=1, le=10**15, description="the same in steps of all trials together, each of its batch size"
    )
    budget_gpu_s: float | None = Field(
        default=None, gt=0, le=1e12, description="the same in GPU-seconds: of training, times the GPUs of a worker"
    )
    patience: int | None = Field(
        default=None,
        ge=1,
        le=100_000,
        description="trials in a row without a better one, after which the search is over; null: no limit",
    )
    max_failed_trials: int | None = Field(
        default=None,
        ge=0,
        le=100_000,
        description="trials that may fail, of an error in the task's code, a lost process or want of memory; one more "
        "ends the run as failed; null: it fails only if not one trial can be used",
    )
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="for what the space leaves open; its options but lr only where a trial has this optimizer's name",
    )
    batch_size: int = Field(
        default=64, ge=1, le=1_000_000_000, description="samples of one step, where the space leaves it open"
    )
    drop_last: bool = DROP_LAST
    clip_norm: float | None = Field(
        default=None,
        gt=0,
        le=1e30,
        description="largest norm of a gradient, where the space leaves it open; null: no clipping",
    )
    trainer: Trainer | None = TRAINER
    validate_every: float = Field(
        default=1.0, gt=0, le=1e6, description="epochs of a trial between validations; what a lost worker costs at most"
    )
    validation_samples: int | None = Field(
        default=None, ge=1, le=1_000_000_000, description="validate on so many, the first of that split; null: on all"
    )
    confirm: Confirm | None = Field(
        default=Confirm(), description="retrain the best from scratch; null: the best trial's weights are the model"
    )
    start: str | None = Field(
        default=None,
        min_length=1,
        description="weights that every trial starts from: run:RUN, mlflow:ID, a .safetensors or .pt file, a folder of "
        "shards or a DeepSpeed checkpoint; null: fresh ones",
    )
    start_from: str | None = Field(
        default=None,
        min_length=1,
        description="an earlier search, RUN or mlflow:RUN_ID: its best are tried first, and draws that learn go by all",
    )
    known: list[Known] = Field(
        default=[],
        max_length=300,
        description="the same, trial by trial: [{config: {optimizer.lr: 0.1}, value: 0.9}, …]; start_from fills it in",
    )
    keep: int = Field(
        default=8,
        ge=1,
        le=100_000,
        description="trials whose weights are kept, the best; each is a run of its own in MLflow",
    )
    residuals: Residuals | None = Field(
        default=None, description="keep all but the best of them as what they differ from it; null: each whole"
    )
    prefetch: int = Field(
        default=1,
        ge=1,
        le=64,
        description="trials that a worker is given at a time, to train one after the other; more than 1 saves it the "
        "wait for the next, where a trial takes milliseconds",
    )

    @property
    def independent(self) -> bool:
        return True

    @property
    def slots(self) -> int:
        return self.prefetch

    @property
    def autohas(self) -> AutohasOptions | None:
        """Of that method, if it is the one."""
        options = self.method.options
        return options if isinstance(options, AutohasOptions) else None

    @field_validator("space", mode="before")
    @classmethod
    def _of_python(cls, given: Any) -> Any:
        """Ranges may be objects of `orchestrator.searching`."""
        return plain(given) if isinstance(given, Mapping) else given

    def model_arguments(self) -> Mapping[str, tuple[str, ...]]:
        """Those that all trials share, and those that the space has."""
        space, _ = read_space(self.space)
        searched = {
            parameter.name.split(".")[1]: ("space", *keys)
            for keys, parameter in names(space)
            if parameter.name.startswith("model.")
        }
        return {**super().model_arguments(), **searched}

    def some_model(self) -> Mapping[str, Any]:
        """That of the first options of every choice, and the low ends of ranges."""
        space, _ = read_space(self.space)
        categories = basis(space, 2)
        searched = config_of(categories, [0] * len(categories))
        return {**self.model, **{n.split(".")[1]: v for n, v in searched.items() if n.startswith("model.")}}
