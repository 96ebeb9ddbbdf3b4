"""The `search` section: hyperparameter and architecture search."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Annotated, Any, Literal

from pydantic import Field, JsonValue, field_validator, model_validator
from pydantic.json_schema import SkipJsonSchema

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Choice
from ripieno.orchestrator.engine.spaces.space_discretization import build_config, discretize
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, to_plain_declaration, walk_parameters
from ripieno.orchestrator.engine.spaces.trial_score import NO_METRIC, Mode, infer_direction
from ripieno.orchestrator.engine.spaces.trial_settings import EPOCHS, RULE_KEYS, SEED, TrialSettings
from ripieno.orchestrator.spec.autohas_options import AutohasOptions
from ripieno.orchestrator.spec.distributed_backend_options import TRAINER, Trainer
from ripieno.orchestrator.spec.schema_generation import TrainSection, add_choices
from ripieno.orchestrator.spec.shared_sections import ByMetric, OneOf, Optimizer, Section, VerbSection, Workers
from ripieno.orchestrator.spec.train_section import Best, EarlyStopping, Plateau, Schedule
from ripieno.orchestrator.spec.wandb_options import WandbOptions

MAX_TRIALS_PER_WORKER = 64
"""Limit on the trials that share a worker by `trial_resources`."""

DEFAULT_TRIALS, MAX_TRIALS = 27, 100_000
UNUSED_RATE = 1e-3
OPEN_ENDED_METHODS = ("random", "sobol", "asha", "hyperband", "median", "tpe", "gp", "cma_es", "nsga2")
"""Methods that need not know the number of trials, and so can go on until a budget is spent."""

SEED_NAMES = ("seed", "random_seed", "random_state")
"""The last parts of the names of parameters that only repeat a configuration."""


@add_choices({**SEARCHERS, "autohas": AutohasOptions})
class Method(OneOf):
    """The search method: a name, or a name with options."""


class Confirm(Section):
    """Retraining of the best configurations from scratch. The mean over several seeds selects the winner."""

    top: int = Field(default=3, ge=1, le=10_000, description="number of best configurations to retrain")
    seeds: int = Field(
        default=2,
        ge=2,
        le=10_000,
        description="number of random seeds with which each of the best configurations is retrained after the search. "
        "All configurations use the same seeds",
    )


class Residuals(Section):
    """Compact storage of kept trials as differences from the best one."""

    share: float = Field(
        default=0.0,
        ge=0,
        le=1,
        description="maximum size of each saved trial, as a fraction of the model's size. A trial is stored as a "
        "low-rank approximation of its difference from the best trial. 0 means no limit: the exact difference is "
        "stored",
    )


class KnownTrial(Section):
    """A trial of an earlier search."""

    config: dict[str, JsonValue] = Field(
        description="value of each hyperparameter in this earlier trial, by its name in search.space"
    )
    value: float = Field(ge=-1e300, le=1e300, description="value of the metric")


class TrialResources(Section):
    """The part of a worker's resources that one trial takes."""

    cpu: Annotated[float, Field(gt=0, le=10_000)] | str = Field(
        default=1.0,
        description="CPU cores for each trial: a number, or an expression over the hyperparameters, such as n_jobs",
    )
    gpu: Annotated[float, Field(ge=0, le=1024)] | str = Field(
        default=0.0,
        description="GPUs for each trial: a fraction, an integer, or an expression over the hyperparameters, such as 1 "
        "+ (width > 512)",
    )


class TrialCheckpoints(Section):
    """The weights that stand for a trial."""

    best: Best | None = Field(
        default=None,
        description="if set, a trial is ranked and saved at its best validation instead of its last. The metric "
        "defaults to search.metric",
    )


class Search(TrainSection, ByMetric, VerbSection):  # type: ignore[misc, metaclass]
    """A search for hyperparameters and architecture."""

    objective: str | None = Field(
        default=None,
        min_length=1,
        description="function whose hyperparameters are searched, as an alternative to a Task class. Write it as "
        "package.module:function. The function takes a configuration and returns metrics. Without search.space, it "
        "takes an Optuna trial",
    )
    command: list[str] | None = Field(
        default=None,
        min_length=1,
        max_length=10_000,
        description="program to run for each trial, with its arguments, as an alternative to a Task class. Each {NAME} "
        "in the arguments is replaced by the value of that hyperparameter. The other hyperparameters are appended as "
        '--NAME=VALUE. The program must print its metrics in a line such as RIPIENO_METRICS {"loss": 0.5}',
    )
    workers: Workers = Field(description="number of worker processes that run trials in parallel")
    space: dict[str, JsonValue] = Field(
        default={},
        description="the hyperparameters to search. With a task, each name is `seed`, task_args.NAME, or a key that "
        "shapes the training in both this section and `train`, such as epochs, frozen or optimizer.lr. Each value is "
        "{float: [low, high]}, {log: [low, high]}, {int: [low, high]} or {choice: [a, b, …]}. Federated trials take "
        "model.NAME, federate.KEY and seed. Required, except for an Optuna objective",
    )
    constraints: list[str] = Field(
        default=[],
        max_length=100,
        description="conditions that every trial's hyperparameters must satisfy. For example, model.width * "
        "model.depth <= 64",
    )
    method: Method = Field(
        default=Method.model_validate({"asha": {"propose": "tpe"}}),
        description="search method. The default is ASHA with the TPE sampler, or `tpe` if a Task's `epochs` are "
        "searched. A plain `asha` samples uniformly",
    )
    optuna_sampler: str | None = Field(
        default=None,
        min_length=1,
        max_length=200,
        description="class of the Optuna sampler of the study. `ripieno.search(objective, study=…)` sets it",
    )
    advisor: Literal["tune", "optuna"] | None = Field(
        default=None,
        description="library whose objects, in the script that starts the search, choose and stop the trials. "
        "`ripieno.tune` and `ripieno.search(objective, study=…)` set it",
    )
    objectives: dict[str, Mode] = Field(
        default={},
        max_length=5,
        description="quantities to optimize in addition to search.metric, each with min or max. For example, "
        "{parameters: min}. The names can be parameters, flops, latency_s, seconds or any metric of the task",
    )
    target: float | None = Field(
        default=None,
        ge=-1e300,
        le=1e300,
        description="value of search.metric for which a federated grid search reports the rounds and bytes needed. "
        "It is measured on the test split if some rule trains on federate.proxy, and else on the validation split. "
        "Default: the best value that half of the configurations reached",
    )
    trials: int = Field(
        default=DEFAULT_TRIALS,
        ge=1,
        le=MAX_TRIALS,
        description="maximum number of trials. With `method: pbt` (population-based training), it is the population "
        "size. If it is not set, a grid is searched in full, and a search with a budget goes on until that is spent",
    )
    epochs: float = Field(
        default=1.0,
        gt=0,
        le=1e6,
        description="maximum epochs per trial. If trials run your own function or command, set it to the last step "
        "number that they report; the default is then no limit",
    )
    budget_s: float | None = Field(
        default=None,
        gt=0,
        le=1e9,
        description="time budget of the search in seconds. The final retraining (search.confirm) does not count. "
        "Default: no limit",
    )
    budget_steps: int | None = Field(
        default=None,
        ge=1,
        le=10**15,
        description="maximum number of training steps, summed over all trials. Default: no limit",
    )
    budget_gpu_s: float | None = Field(
        default=None,
        gt=0,
        le=1e12,
        description="maximum GPU-seconds of training, summed over all trials. Default: no limit",
    )
    patience: int | None = Field(
        default=None,
        ge=1,
        le=100_000,
        description="stop after this many consecutive trials without improvement. Default: no limit",
    )
    max_failed_trials: int | None = Field(
        default=None,
        ge=0,
        le=100_000,
        description="number of trials that may raise an exception, crash or run out of memory before the whole "
        "search fails. Default: the search fails only if no trial is usable",
    )
    fail_early: bool = Field(
        default=False,
        description="fail the search if more than half of ten or more trials fail, and end it as soon as that is clear",
    )
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="optimizer of the trials, and its options. If search.space picks a different optimizer for a "
        "trial, only lr and the parameter groups are passed on to that optimizer",
    )
    learning_rate_schedule: Schedule | None = Field(
        default=None,
        description="learning rate scheduler of every trial. The schedule always spans the trial's `epochs`, even if "
        "the trial is stopped early. Default: a constant rate",
    )
    learning_rate_plateau: Plateau | None = Field(
        default=None,
        description="if set, a trial's learning rate is reduced when a validation metric stops improving. The metric "
        "defaults to search.metric",
    )
    early_stopping: EarlyStopping | None = Field(
        default=None,
        description="if set, a trial stops when a validation metric no longer improves, and is ranked and saved at its "
        "best validation. The metric defaults to search.metric",
    )
    checkpoints: TrialCheckpoints = Field(default=TrialCheckpoints(), description="which weights of a trial count")
    trainer: Trainer | None = TRAINER
    validate_every: float = Field(
        default=1.0,
        gt=0,
        le=1e6,
        description="epochs between validations of a trial. If a worker is lost, at most this much training is "
        "repeated",
    )
    validation_samples: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="number of samples, from the start of the validation split, that trials are validated on. "
        "Default: all samples",
    )
    rebatch: bool | None = Field(
        default=None,
        description="whether samples are grouped by length. Default: where that is exact and faster",
    )
    folds: int | None = Field(
        default=None,
        ge=2,
        le=100,
        description="number of folds for cross-validation on the training split. A trial trains one model per fold "
        "and gets their mean score. The best configuration is then trained once on the whole split. Default: trials "
        "use the validation split",
    )
    confirm: Confirm | None = Field(
        default=Confirm(),
        description="settings for retraining the best configurations from scratch after the search. Set it to null "
        "to skip retraining and use the best trial's weights. For a function, a command or a searched `seed`, the "
        "default is null",
    )
    start: str | None = Field(
        default=None,
        min_length=1,
        description="weights that every trial starts from. Give run:RUN, mlflow:ID, a .safetensors or .pt file, a "
        "folder of shards or a DeepSpeed checkpoint. For AutoHAS, they are those of the largest architecture. Default: "
        "newly initialized weights",
    )
    start_from: str | None = Field(
        default=None,
        min_length=1,
        description="earlier search whose results guide this search (a warm start). Give the run's name or "
        "mlflow:RUN_ID",
    )
    extends: str | None = Field(
        default=None,
        min_length=1,
        description="earlier search to which this one adds search.trials new trials. Give the run's name or "
        "mlflow:RUN_ID. Its trials are part of the result, and none is repeated",
    )
    enqueue: list[dict[str, JsonValue]] = Field(
        default=[],
        max_length=1000,
        description="configurations to try first, such as [{optimizer.lr: 0.1}]. Missing hyperparameters are sampled",
    )
    # The encoded trials of `extends` or `start_from`. Ripieno sets it, and stores it only in the journal.
    inherited_trials: SkipJsonSchema[str] = Field(default="", exclude=True, repr=False)
    known: list[KnownTrial] = Field(
        default=[],
        max_length=300,
        description="hyperparameters and metric values of earlier trials, which guide the search (a warm start). For "
        "example, [{config: {optimizer.lr: 0.1}, value: 0.9}]. search.start_from fills this list from an earlier "
        "search",
    )
    keep: int = Field(
        default=8,
        ge=1,
        le=100_000,
        description="number of best trials whose weights are saved. Each of them is also logged as a nested MLflow run",
    )
    residuals: Residuals | None = Field(
        default=None,
        description="if set, the saved trials are stored as differences from the best trial's weights, to save disk "
        "space. Default: each trial is stored in full",
    )
    prefetch: int = Field(
        default=1,
        ge=1,
        le=64,
        description="number of trials queued on each worker. Raise it to keep workers busy if a trial takes only "
        "milliseconds",
    )
    trial_resources: TrialResources | None = Field(
        default=None,
        description="CPU cores and GPUs for each trial, if trials run your own function or command. A worker then runs "
        "as many trials at once as fit into resources.per_worker. Default: one trial per worker",
    )
    reuse_processes: bool = Field(
        default=False,
        description="run a function's trials one after another in the same process. This saves milliseconds per trial, "
        "but a trial sees whatever earlier ones changed",
    )
    harmless_state: bool = Field(
        default=False,
        description="neither keep nor refuse a trial's changes to globals, closures and attributes that nothing reads",
    )
    shared_files: list[str] = Field(
        default=[],
        description="files, and folders with a final `/`, that several trials may write. They stay outside a trial's "
        "own working directory",
    )
    argument_style: Literal["options", "flags", "hydra"] = Field(
        default="options",
        description="how hyperparameters are appended to search.command. `options` gives --NAME=VALUE, `flags` also "
        "gives --NAME for true and nothing for false, and `hydra` gives NAME=VALUE",
    )
    processes: Annotated[int, Field(ge=1, le=1024)] | Literal["per_gpu"] | None = Field(
        default=None,
        description="copies of search.command that a trial starts on each host, with the variables of torchrun. "
        "Default: per_gpu on several hosts, and otherwise one copy without those variables",
    )
    grace_s: float = Field(
        default=5.0, ge=0, le=540, description="seconds from SIGTERM to SIGKILL when search.command is stopped"
    )
    wandb: WandbOptions | None = Field(
        default=None,
        description="if set, search.command reads wandb.config and reports by wandb.log, and gets arguments only at "
        "W&B's macros, such as ${args}. A W&B sweep file sets it",
    )

    @model_validator(mode="before")
    @classmethod
    def _derive_defaults(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        if value.get("objective") and not value.get("space"):  # the defaults of optuna.create_study
            method = "tpe" if value.get("objectives") else {"median": {"propose": "tpe"}}
            value = {"method": method, **({} if "metric" in value else {"mode": "min"}), **value}
        if value.get("objective") or value.get("command"):
            value = {"confirm": None, **value}
        elif isinstance(space := value.get("space"), Mapping):
            value = {"method": "tpe", **value} if EPOCHS in space else value
            needs_retraining = value.get("folds") or value.get("extends")
            value = {"confirm": None, **value} if SEED in space and not needs_retraining else value
        given = value.get("method", "asha")
        name = next(iter(given), "") if isinstance(given, Mapping) else getattr(given, "name", given)
        has_budget = any(map(value.get, ("budget_s", "budget_steps", "budget_gpu_s")))
        if name == "grid" or (has_budget and name in OPEN_ENDED_METHODS):
            value = {"trials": MAX_TRIALS, **value}
        return cls._name_bare_metric(cls._fill_searched_rate(cls._fill_rules(value)))

    @classmethod
    def _fill_rules(cls, value: dict[str, Any]) -> dict[str, Any]:
        """Turn on the rules whose options are searched, and let those without a metric follow the search's."""

        def inherit(rule: Any) -> Any:
            if not isinstance(rule, dict) or rule.get("metric", value.get("metric")) != value.get("metric"):
                return rule
            return {**{key: value[key] for key in ("metric", "mode") if key in value}, **rule}

        if isinstance(space := value.get("space"), Mapping) and not (value.get("objective") or value.get("command")):
            value = {key: {} for key in RULE_KEYS if any(str(name).startswith(f"{key}.") for name in space)} | value
        value = value | {key: inherit(value[key]) for key in RULE_KEYS if key in value}
        if isinstance(saved := value.get("checkpoints"), dict) and "best" in saved:
            value["checkpoints"] = saved | {"best": inherit(saved["best"])}
        return value

    @property
    def validation_rules(self) -> Mapping[tuple[str, ...], ByMetric]:
        """The rules that follow a trial's validations, by their keys in this section."""
        rules = {(key,): getattr(self, key) for key in RULE_KEYS} | {("checkpoints", "best"): self.checkpoints.best}
        return {keys: rule for keys, rule in rules.items() if rule is not None}

    @classmethod
    def _fill_searched_rate(cls, value: dict[str, Any]) -> dict[str, Any]:
        """Give an optimizer without `lr` a rate for the checks, if every trial gets its own from the space."""
        optimizer, space = value.get("optimizer"), value.get("space")
        if not (isinstance(optimizer, Mapping) and isinstance(space, Mapping)) or "lr" in optimizer:
            return value
        return {**value, "optimizer": {**optimizer, "lr": UNUSED_RATE}} if "optimizer.lr" in space else value

    @classmethod
    def _name_bare_metric(cls, value: Any) -> Any:
        """Let an objective's bare number count as the metric, which `mode` allows, if the user named either of them."""
        if not (value.get("objective") or value.get("command")):
            return value
        if "metric" not in value and "mode" not in value and value.get("wandb") is not None:
            return {**value, "metric": NO_METRIC, "mode": "max"}
        if "metric" not in value:
            return {**value, "metric": "value"} if value.get("mode") else value
        inferred = "mode" not in value and isinstance(value["metric"], str) and infer_direction(value["metric"])
        return {**value, "mode": inferred} if inferred else value

    @property
    def retraining(self) -> tuple[int, int]:
        """The number of best configurations that are trained again after the search, and the seeds of each."""
        if self.confirm is None or self.confirmation_obstacle:
            return 0, 0
        return (1, 1) if self.folds else (self.confirm.top, 1 if self.searches_seed else self.confirm.seeds)

    @property
    def searches_seed(self) -> bool:
        """True if the space gives each of a Task's trials its own `seed`."""
        return SEED in self.space and not (self.objective or self.command)

    @property
    def epoch_choices(self) -> Sequence[Any]:
        """Evenly spaced lengths of a Task's trials: `epochs`, unless they are searched."""
        categories = discretize(read_space(self.space)[0], None)
        return [each for category in categories if category.name == EPOCHS for each in category.options] or [
            self.epochs
        ]

    @property
    def confirmation_obstacle(self) -> str:
        """The reason why the trials of this function or command cannot be repeated, or ""."""
        if self.is_optuna:
            return "an objective without search.space chooses its own values"
        if self.objective and self.method.name == "pbt":
            return "pbt changes the configuration of a trial while it runs"
        return "" if self.has_metric else "the sweep has no metric"

    @property
    def seed_names(self) -> tuple[str, ...]:
        """The parameters that repeat each configuration with several seeds, over which its scores are averaged."""
        if self.advisor or self.method.name in ("pbt", "autohas"):
            return ()
        space, _ = read_space(self.space, is_flat=bool(self.command))
        return tuple(
            parameter.name
            for _, parameter in walk_parameters(space)
            if parameter.name.rpartition(".")[2].lstrip("+-").replace("-", "_") in SEED_NAMES
            and (
                len(domain.options) > 1
                if isinstance(domain := parameter.domain, Choice)
                else self.method.name == "grid"
            )
        )

    @property
    def has_metric(self) -> bool:
        """False for a sweep without a metric, which has no winner."""
        return self.wandb is None or self.metric != NO_METRIC

    @property
    def pickled(self) -> bool:
        """True if `objective` is a file that `ripieno.search` wrote."""
        return (self.objective or "").endswith(".pkl")

    @property
    def is_optuna(self) -> bool:
        """True if `objective` has no space: it takes an Optuna trial, or an advisor chooses its values."""
        return bool(self.objective) and not self.space

    @property
    def state_kind(self) -> Literal["optuna", "function", ""]:
        """The kind of objective whose state between trials is kept or refused; "" if there is none to watch."""
        if not self.objective or self.harmless_state or self.advisor == "tune":  # Tune isolates its trials too
            return ""
        return "optuna" if self.is_optuna else "function"

    @property
    def is_sequential(self) -> bool:
        """True if at most one trial of a function or command runs at a time."""
        return self.max_worker_count == 1 and (self.trial_resources is None or self.trials_per_worker == 1)

    @property
    def sampler(self) -> str:
        """The name of the method's way to choose configurations."""
        named = str(getattr(self.method.options, "propose", self.method.name)).replace("evenly", "random")
        return self.optuna_sampler or named

    @property
    def max_step(self) -> float:
        """The last step that a trial of a function or command may report."""
        return inf if self.epochs == 1 else self.epochs

    @property
    def trials_per_worker(self) -> int:
        """The maximum number of trials that a worker holds at a time."""
        return MAX_TRIALS_PER_WORKER if self.trial_resources else self.prefetch

    @property
    def independent(self) -> bool:
        return True

    @property
    def slots(self) -> int:
        return self.trials_per_worker + bool(self.objective or self.command)  # an extra slot for stopping a trial

    @property
    def autohas(self) -> AutohasOptions | None:
        """The AutoHAS options, or None with another method."""
        options = self.method.options
        return options if isinstance(options, AutohasOptions) else None

    @property
    def has_supernet(self) -> bool:
        """True if the options of AutoHAS ask for one supernet, instead of short runs of each candidate."""
        if (options := self.autohas) is None:
            return False
        needs_supernet = self.has_autohas_budget or options.retrain is False
        return options.weights == "supernet" or (options.weights == "auto" and needs_supernet)

    @property
    def has_autohas_budget(self) -> bool:
        """True if AutoHAS has a budget in trainings, steps or GPU-seconds."""
        return bool(self.autohas and (self.autohas.trainings or self.budget_steps or self.budget_gpu_s))

    @field_validator("space", mode="before")
    @classmethod
    def _convert_ranges(cls, value: Any) -> Any:
        """Convert range objects of `orchestrator.searching` to plain data."""
        return to_plain_declaration(value) if isinstance(value, Mapping) else value

    def locate_model_arguments(self) -> Mapping[str, tuple[str, ...]]:
        """Map the fixed and the searched arguments of Task.model to their key paths."""
        space, _ = read_space(self.space)
        searched = {
            parameter.name.split(".")[1]: ("space", *keys)
            for keys, parameter in walk_parameters(space)
            if parameter.name.startswith("model.")
        }
        return {**super().locate_model_arguments(), **searched}

    def pick_example_model(self) -> Mapping[str, Any]:
        """Return the model arguments with the first option of each choice and the low end of each range."""
        space, _ = read_space(self.space)
        categories = discretize(space, 2)
        searched = build_config(categories, [0] * len(categories))
        arguments = {name: value for name, value in searched.items() if name.startswith("model.")}
        return TrialSettings(self.optimizer.settings, self.batch_size, model=self.model).build_model_arguments(
            arguments
        )
