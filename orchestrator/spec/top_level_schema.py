"""The top-level `Spec` model: one verb section and the keys that all verbs share.

These models validate single values only. `check` finds conflicts between values and with the environment.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from operator import not_
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from pydantic import BeforeValidator, Field, JsonValue, model_validator
from pydantic.json_schema import SkipJsonSchema

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.spaces.space_discretization import discretize
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.spec.compare_section import Compare, expand_comparison
from ripieno.orchestrator.spec.compress_section import Compress
from ripieno.orchestrator.spec.distributed_backend_options import Trainer, count_ranks
from ripieno.orchestrator.spec.environment_section import Environment
from ripieno.orchestrator.spec.external_program_section import Command
from ripieno.orchestrator.spec.federate_section import Federate
from ripieno.orchestrator.spec.federated_search import count_first_population, expand_federated_search
from ripieno.orchestrator.spec.federated_server_section import Serve
from ripieno.orchestrator.spec.flower_section import WORKER_TASK, Flower
from ripieno.orchestrator.spec.frozen_cache_plan import plan_frozen_cache
from ripieno.orchestrator.spec.held_out_section import HeldOut
from ripieno.orchestrator.spec.memory_overrides import MemoryOverrides
from ripieno.orchestrator.spec.merge_section import Merge
from ripieno.orchestrator.spec.performance_options import Compile, Loader, Profile, Sparse, Watch, read_switch
from ripieno.orchestrator.spec.predict_section import Predict
from ripieno.orchestrator.spec.search_section import Search
from ripieno.orchestrator.spec.shared_sections import Inject, Resources, Schedule, Section, Times, Tracking, VerbSection
from ripieno.orchestrator.spec.train_section import Train
from ripieno.trainers.errors import TaskArgumentsInvalid
from ripieno.trainers.model_execution_options import ComputeOptions, SplitOptions
from ripieno.trainers.tasks.task_arguments import TASK_ARGS, identify_task_args, resolve_task_args

VERBS = ("train", "federate", "search", "merge", "compress", "predict")
"""Names of the verbs that can be stages of a chain."""

SECTIONS = (*VERBS, "command", "flower")
"""Names of all verb sections. A spec has exactly one."""

SPARSE_EVERY_LOCAL = 5
"""Default of `sparse.every` if a round consists of local steps."""

MULTI_PROCESS_VERBS = ("train", "search")
"""Verbs that support multi-process workers."""


class OneVerb(Section):
    """Base class of mappings with one optional section per verb, exactly one of which is set."""

    @model_validator(mode="before")
    @classmethod
    def _expand_grid(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        may_compare = "compare" in cls.model_fields or value.get("federate") is not None
        return expand_federated_search(expand_comparison(value) if may_compare else value)

    @property
    def given(self) -> tuple[str, ...]:
        """The verbs whose section is set; exactly one in a validated spec. A search's `federate` is part of it."""
        verbs = tuple(verb for verb in SECTIONS if getattr(self, verb, None) is not None)
        search: Any = getattr(self, "search", None)
        return ("search",) if verbs == ("federate", "search") and not (search.objective or search.command) else verbs

    @property
    def verb(self) -> str:
        """Name of the verb section."""
        (verb,) = self.given
        return verb

    @property
    def section(self) -> VerbSection:
        """The verb section."""
        section: VerbSection = getattr(self, self.verb)
        return section

    @property
    def trainer(self) -> Trainer | None:
        """Backend of multi-process workers, or None for single-process workers."""
        return next((section.trainer for verb in MULTI_PROCESS_VERBS if (section := getattr(self, verb))), None)


COMPRESS = Field(default=None, description="compression of a trained model into a smaller file")
PREDICT = Field(default=None, description="batch inference, with one Parquet row per sample")
MERGE = Field(default=None, description="model merging and ensembles")
SEARCH = Field(default=None, description="hyperparameter and architecture search")
FEDERATE = Field(default=None, description="federated learning. Beside `search`, it describes the trials")
TRAIN = Field(default=None, description="data-parallel training that can skip the slowest workers in each step")


class Stage(OneVerb):
    """A later stage of a chain."""

    task: str | None = Field(
        default=None,
        min_length=1,
        description="Task class for this stage only. A stage inherits the previous stage's model arguments only if "
        "both use the same task. Default: the spec's top-level task",
    )
    task_args: dict[str, JsonValue] = Field(
        default={},
        exclude_if=not_,
        description="arguments of the Task's __init__ for this stage. The others are those of the model that the stage "
        "starts from, or else the top-level ones, if they belong to the same task",
    )
    train: Train | None = TRAIN
    federate: Federate | None = FEDERATE
    search: Search | None = SEARCH
    merge: Merge | None = MERGE
    compress: Compress | None = COMPRESS
    predict: Predict | None = PREDICT
    previous: Literal["start", "input", "both"] = Field(
        default="start",
        description="how this stage uses the previous stage's model. With `start`, the stage starts from that model's "
        "weights. With `input`, the stage starts from new weights, and your Task class can read the previous model and "
        "its predictions from Task.previous",
    )


def _compute_default_threads(values: Mapping[str, Any]) -> int:
    """Compute the default of `threads` from the fields validated so far."""
    if values.get("flower") is not None:  # see `add_client_workers`
        return 1
    per_worker = values.get("resources", Resources()).per_worker
    first = (section.trainer for verb in MULTI_PROCESS_VERBS if (section := values.get(verb)))
    processes = count_ranks(per_worker) if any((*first, *(stage.trainer for stage in values.get("then", ())))) else 1
    if (command := values.get("command")) is not None:
        processes = command.count_ranks(per_worker)
    return max(1, int(per_worker.cpu) // processes)


class Spec(OneVerb):
    """Configuration of a run or a chain of runs."""

    task: str = Field(
        default="",
        description="your ripieno.Task subclass, written as package.module:Class. It can be omitted if the run only "
        "merges model files, runs a command or a Flower project, or searches a function",
    )
    task_args: dict[str, JsonValue] = Field(
        default={},
        exclude_if=not_,
        description="keyword arguments of the Task's __init__. A search's space names one as task_args.NAME. Default: "
        "those of the model that the run starts from, if it has the same task",
    )
    train: Train | None = TRAIN
    federate: Federate | None = FEDERATE
    search: Search | None = SEARCH
    merge: Merge | None = MERGE
    compress: Compress | None = COMPRESS
    predict: Predict | None = PREDICT
    command: Command | None = Field(
        default=None, description="an external program to run without changes, such as an existing training script"
    )
    flower: Flower | None = Field(default=None, description="a Flower project to run without changes")
    compare: Compare | None = Field(
        default=None,
        exclude_if=not_,
        description="a table that compares settings of the `train`, `federate` or `search` section over several seeds",
    )
    then: list[Stage] = Field(
        default=[],
        max_length=20,
        description="further stages to run after this one. Each stage has one section such as `train` or `merge`, and "
        "starts from the previous stage's output",
    )
    previous: str | None = Field(
        default=None,
        pattern="^run:.",
        description="an earlier run, written as run:RUN, whose model and predictions your Task class can read from "
        "Task.previous",
    )
    serve: Serve | None = Field(
        default=None,
        description="settings of the server that real federated clients (sites) connect to. They apply only when "
        "federate.clients is `sites`",
    )
    resources: Resources = Field(default=Resources(), description="cluster resources to reserve")
    environment: Environment = Field(
        default=Environment(),
        description="the workers' environment: variables, secrets, and Python packages or a container image",
    )
    schedule: Schedule = Field(default=Schedule(), description="scheduling options for the controller's queue")
    tracking: Tracking = Field(default=Tracking(), description="MLflow tracking")
    callbacks: list[str] = Field(
        default=[],
        max_length=20,
        description="ripieno.Callback subclasses, each written as package.module:Class. Callbacks are called after "
        "evaluations, after checkpoints and at the end of the run. A callback can stop the run",
    )
    state: str = Field(
        default="./runs",
        min_length=1,
        description="folder that stores each run's journal (event log), snapshots (saved states to resume from) and "
        "model",
    )
    storage: str | None = Field(
        default=None,
        min_length=1,
        description="local path, s3:// URI or gs:// URI to which the run is backed up, with its model and results. "
        "`--resume` continues from there on any machine. Default: no backup",
    )
    keep_journal: Literal["all", "since_snapshot"] = Field(
        default="all",
        description="how much of the run's journal (event log) to keep. `since_snapshot` deletes older events to "
        "save disk space, but `ripieno replay` needs `all`",
    )
    seed: int = Field(default=0, ge=0, lt=2**63, description="random seed of the run. A list makes a table")
    data_seed: int | None = Field(
        default=None,
        ge=0,
        lt=2**63,
        exclude_if=lambda seed: seed is None,
        description="random seed of Task.data, which decides a random_split. Default: that of the models that the run "
        "starts from, or else 0",
    )
    allow_overlap: bool = Field(
        default=False,
        exclude_if=not_,
        description="score and rank models on samples that they were trained on, instead of refusing the run",
    )
    allow_changed_data: bool = Field(
        default=False,
        exclude_if=not_,
        description="continue or resume although the data have changed",
    )
    threads: int = Field(
        default_factory=_compute_default_threads,
        ge=1,
        le=1_024,
        description="number of torch threads in each worker process. Default: the number of cores in "
        "resources.per_worker, rounded down, or those of one client of a Flower project",
        json_schema_extra={"default": 1},
    )
    deterministic: Literal["auto", "strict", "warn", "off"] = Field(
        default="auto",
        description="where to use torch's deterministic algorithms: `auto` on CPUs, `off` nowhere, and the others "
        "everywhere. If an operation has none, `strict` refuses it and `warn` warns. A replay verifies no weights with "
        "`warn` or `off`",
    )
    evaluation_batch_size: int = Field(
        default=250, ge=1, le=1000, description="batch size for evaluation. A batch that does not fit is divided"
    )
    evaluation_precision: Literal["float32", "bfloat16", "float16"] = Field(
        default="float32", description="autocast precision for evaluation"
    )
    loader: Loader = Field(default=Loader(), description="parallel data loading")
    compile: Annotated[Compile | None, BeforeValidator(read_switch)] = Field(
        default=None,
        description="compile the training loss with torch.compile. Write true, or a mapping of torch.compile's "
        "arguments. Default: off",
    )
    tf32: bool | None = Field(
        default=None,
        description="allow TF32 in float32 matrix products and convolutions on NVIDIA GPUs. Default: torch's own "
        "setting, which allows TF32 only in convolutions and recurrent layers",
    )
    activation_checkpointing: bool | list[str] = Field(
        default=False,
        description="recompute activations in the backward pass to save memory. Write true to recompute the model's "
        "repeated blocks, or give patterns of submodule names such as `encoder.layers.*`",
    )
    cache_frozen: bool | Literal["auto"] = Field(
        default="auto",
        description="compute leading frozen blocks once per sample. `auto`: on CPUs, if faster",
    )
    cache_frozen_gb: float = Field(default=4.0, gt=0, le=1e6, description="that cache's size in each host's TMPDIR")
    profile: Annotated[Profile | None, BeforeValidator(read_switch)] = Field(
        default=None,
        description="save a torch.profiler trace of a few training steps with the run. Write true, or a mapping that "
        "selects the steps. Default: off",
    )
    sparse: Annotated[Sparse | None, BeforeValidator(read_switch)] = Field(
        default=None,
        description="dynamic sparse training, which keeps most weights at zero. It applies to every stage. Write "
        "true, or a mapping of options. Default: off",
    )
    watch: Annotated[Watch | None, BeforeValidator(read_switch)] = Field(
        default=None,
        description="log the norm and effective rank of each layer's weights and updates in `train` and `federate` "
        "runs. Write true, or a mapping of options. Default: off",
    )
    times: Times = Field(default=Times(), description="intervals and timeouts")
    inject: Inject = Field(default=Inject(), description="fault injection, for experiments")
    held_out: SkipJsonSchema[HeldOut] = Field(default=HeldOut(), exclude_if=HeldOut.is_default)  # from the checks
    format: SkipJsonSchema[int] = Field(default=FORMAT, ge=FORMAT, le=FORMAT)  # recorded by Ripieno, not by users
    _first_resources: Resources | None = None  # set if a resume changed `resources`
    _memory_overrides: tuple[MemoryOverrides, ...] = ()  # by stage, if a resume changed any

    def resume_with(self, resources: Resources) -> Spec:
        """Copy the spec for a resume with other resources; see `as_started`.

        Args:
            resources: The new `resources` section.
        Returns:
            The copy.
        """
        changed = self.model_copy(update={"resources": resources})
        if resources != self.resources:
            changed._first_resources = self._first_resources or self.resources
        return changed

    @property
    def as_started(self) -> Spec:
        """The spec with the resources that the run started with. Decisions must use these to stay reproducible."""
        return self if self._first_resources is None else self.model_copy(update={"resources": self._first_resources})

    @property
    def started_on_gpus(self) -> bool:
        return self.as_started.resources.per_worker.gpu > 0

    @property
    def passes_on_workers(self) -> bool:
        """True if the aggregator runs no forward or backward pass, because only the workers have GPUs."""
        return self.started_on_gpus and not self.section.has_real_sites

    @property
    def builds_on_workers(self) -> bool:
        """True if workers also initialize and describe the model. A gang's model may not fit on one GPU."""
        return self.passes_on_workers and self.trainer is None

    @property
    def determinism(self) -> Literal["auto", "strict", "warn", "off"]:
        """The mode of all the run's processes. Those on CPUs need it too, since their inputs come from the workers."""
        if self.deterministic != "auto":
            return self.deterministic
        if self.train and self.train.audit_every is not None:  # an audit compares gradients bit for bit
            return "strict"
        # Deterministic kernels cost nothing on a CPU, but would make a GPU slower than in a plain loop.
        return "off" if self.started_on_gpus or self.resources.per_worker.gpu else "auto"

    @property
    def exact(self) -> bool:
        """True if a replay reproduces the weights bit for bit, and not only the decisions."""
        has_exact_sums = self.train is None or self.train.exchange_dtype == "int32"
        return self.determinism in ("auto", "strict") and has_exact_sums

    @property
    def compute(self) -> ComputeOptions:
        """The options of every process that runs the task."""
        loop = (self.federate and self.federate.local) or self.search or (self.merge and self.merge.parents)
        options = self.model_dump(include={"loader", "compile", "tf32", "activation_checkpointing", "profile"})
        options["precision"] = loop.precision if loop else "float32"
        if self.predict:
            options |= {"labels": self.predict.labels, "interface": self.predict.interface, "predicts": True}
        if self.federate:
            options["clients"] = count_first_population(self.federate, self.search.space if self.search else {})
        options["shards_weights"] = bool(self.train and self.train.trainer and self.train.trainer.shards_weights)
        options["frozen_cache"] = plan_frozen_cache(self)
        options["rebatch"] = self._encode_rebatch()
        options |= {"hooks": self._encode_hooks(), "splits": self.splits, "task_args": self.example_task_args}
        return msgspec.convert(options, ComputeOptions)

    def _encode_rebatch(self) -> dict[str, Any] | None:
        if self.train:
            sizes = self.train.model_dump(include={"batch_size", "micro_batch_size"})
            options = {**sizes, "model": self.train.build_arguments, "required_by": "train.rebatch"}
            return options if self.train.rebatch else None
        loop = (self.federate and self.federate.local) or self.search
        if loop is None or loop.rebatch is False or (self.federate and self.federate.local.privacy):
            return None
        if self.compare and "train" in self.compare.of:  # its cells equal runs of `train`
            return None
        if loop.rebatch:
            return {"required_by": "federate.local.rebatch" if self.federate else "search.rebatch"}
        return {}

    @property
    def example_task_args(self) -> dict[str, Any]:
        """The arguments of the run's own Task instance. One that every trial sets has its first value in the space."""
        if self.search is None or TASK_ARGS not in str(self.search.space):
            return self.task_args
        space, _ = read_space(self.search.space)
        first = {category.name: category.options[0] for category in discretize(space, 2) if category.parent is None}
        with suppress(TaskArgumentsInvalid):  # the search's checks report it
            return resolve_task_args(self.task_args, first)
        return self.task_args

    @property
    def task_key(self) -> str:
        """A string that is equal for stages with the same task and Task arguments."""
        return self.task + (identify_task_args(arguments) if (arguments := self.example_task_args) else "")

    @property
    def splits(self) -> SplitOptions:
        """The options for making the splits from `Task.data`. A prediction gets all of their samples."""
        found = self.held_out
        seed = self.seed_of_data
        if self.predict or found.scores_proxy:
            return SplitOptions(seed=seed)
        own = self.federate.proxy_samples if self.federate and not self.search else 0
        return SplitOptions(
            seed=seed,
            proxy_samples=max(own, found.proxy_samples),
            has_proxy_in_test=self.task in found.proxy_in_test,
            unscored=tuple(found.unscored.get(self.task, ())),
        )

    @property
    def seed_of_data(self) -> int:
        """The seed with which the run calls `Task.data`."""
        return self.held_out.seed if self.data_seed is None else self.data_seed

    def _encode_hooks(self) -> dict[str, Any]:
        hooks = self.model_dump(
            include={"sparse", "watch"} if self.train or (self.federate and not self.search) else {"sparse"}
        )
        if hooks["sparse"] and (self.federate or (self.train and self.train.local_steps > 1)):
            hooks["sparse"]["every"] = hooks["sparse"]["every"] or SPARSE_EVERY_LOCAL
        loop = (
            self.train or (self.federate and self.federate.local) or self.search or (self.merge and self.merge.parents)
        )
        sizes = {"batch_size": loop.micro_batch_size or loop.batch_size} if loop else {}
        return hooks | sizes

    @property
    def of_files(self) -> bool:
        """True for a merge without a task, which streams from files to files and uses no workers."""
        return not self.task and self.merge is not None

    @property
    def searches_objective(self) -> bool:
        """True for a search over a function or command, which has no task."""
        return self.search is not None and bool(self.search.objective or self.search.command)

    @property
    def is_comparison(self) -> bool:
        """True for a grid search whose trials are whole runs of a verb, and the cells of a table."""
        is_grid = self.given == ("search",) and self.search is not None and self.search.method.name == "grid"
        return is_grid and bool(self.federate or (self.compare and self.compare.of))

    @property
    def runs_command(self) -> bool:
        """True if the run or its trials are an external program."""
        return bool(self.command or (self.search and self.search.command))

    @property
    def import_path(self) -> str:
        """The task or objective that workers import; "" if they run a command or a pickled function."""
        if self.search is not None and self.searches_objective:
            return "" if self.search.command or self.search.pickled else str(self.search.objective)
        return "" if self.command else self.task

    @property
    def worker_task(self) -> str:
        """The Task that a worker loads."""
        return self.task if self.flower is None else WORKER_TASK

    @property
    def has_aggregator(self) -> bool:
        """True if the run launches an aggregator beside its workers."""
        if self.flower is not None:  # it runs the ServerApp
            return not self.flower.server_on_worker
        return self.is_task_based

    @property
    def records_data(self) -> bool:
        """Whether workers record the data that they read, so that a resume can compare them."""
        return bool(self.task or (self.search and self.search.objective))

    @property
    def is_task_based(self) -> bool:
        """False for a command, a Flower project, and a search over a function or command."""
        return self.command is None and self.flower is None and not self.searches_objective

    @property
    def served(self) -> Serve | None:
        """Server settings if the workers are real sites, else None."""
        return self.serve if self.section.has_real_sites else None

    def tracking_uri(self, state: Path) -> str:
        """Resolve the MLflow tracking URI.

        Args:
            state: The resolved state folder. `self.state` may be relative, and a run may be resumed from another
                directory.
        Returns:
            `tracking.uri`, or by default a SQLite file next to the state folder.
        """
        return self.tracking.uri or f"sqlite:///{state.resolve().parent / 'mlflow.db'}"

    @property
    def canonical_json(self) -> str:
        """All values, including defaults, as JSON with sorted keys. Equal specs give equal strings."""
        return json.dumps(self.model_dump(mode="json"), sort_keys=True, separators=(",", ":"), ensure_ascii=False)

    @property
    def sha256(self) -> str:
        """SHA-256 of the canonical JSON."""
        return hashlib.sha256(self.canonical_json.encode()).hexdigest()
