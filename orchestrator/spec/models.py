"""What a user writes: one model, with a section for the verb and the keys that all verbs share.

A model knows single values only. What contradicts itself or the world is found by `check`, all at once.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from pydantic import Field
from pydantic.json_schema import SkipJsonSchema

from orchestrator.spec.common import Inject, Resources, Schedule, Section, Times, Tracking, VerbSection
from orchestrator.spec.federate import Federate
from orchestrator.spec.merge import Merge
from orchestrator.spec.search import Search
from orchestrator.spec.serve import Serve
from orchestrator.spec.train import Train
from orchestrator.spec.trainer import Trainer, ranks_of

VERBS = ("train", "federate", "search", "merge")
"""The sections that say what to do; a spec has exactly one of them."""

BEHAVIOR = 2
"""Behavior version of new runs, and the newest one that this code can read.

A stored run is read by feeding its journal to the core again, so a change to what a strategy or quorum decides must
apply only where `Spec.behavior` is at least the version that introduced it. Version 1 is that of all runs which
recorded none.
"""

PARTED = ("train", "search")
"""Those whose workers may be several processes."""


class OneVerb(Section):
    """Has a section for each verb, all but one of them None."""

    @property
    def given(self) -> tuple[str, ...]:
        """The verbs that there is a section for; exactly one, in a spec that passed the gate."""
        return tuple(verb for verb in VERBS if getattr(self, verb) is not None)

    @property
    def verb(self) -> str:
        """What to do: the name of the section."""
        (verb,) = self.given
        return verb

    @property
    def section(self) -> VerbSection:
        """How to do it."""
        section: VerbSection = getattr(self, self.verb)
        return section

    @property
    def trainer(self) -> Trainer | None:
        """What the processes of a worker train with together; None: it is one process."""
        return next((section.trainer for verb in PARTED if (section := getattr(self, verb))), None)


MERGE = Field(default=None, description="model merging and ensembles")
SEARCH = Field(default=None, description="hyperparameter and architecture search")
FEDERATE = Field(default=None, description="federated learning")
TRAIN = Field(default=None, description="data-parallel training with backup workers")


class Stage(OneVerb):
    """What a chain does next."""

    task: str | None = Field(
        default=None,
        min_length=1,
        description="task for this stage, which must then give its own model arguments; null: the chain's task",
    )
    train: Train | None = TRAIN
    federate: Federate | None = FEDERATE
    search: Search | None = SEARCH
    merge: Merge | None = MERGE


def _usual_threads(given: Mapping[str, Any]) -> int:
    """given: what is known of the spec before its threads."""
    each = given.get("resources", Resources()).per_worker
    first = (section.trainer for verb in PARTED if (section := given.get(verb)))
    processes = ranks_of(each) if any((*first, *(stage.trainer for stage in given.get("then", ())))) else 1
    return max(1, int(each.cpu) // processes)


class Spec(OneVerb):
    """A run, or a chain of them."""

    task: str = Field(
        default="", description="the ripieno.Task subclass, as package.module:Class; not needed to merge files"
    )
    train: Train | None = TRAIN
    federate: Federate | None = FEDERATE
    search: Search | None = SEARCH
    merge: Merge | None = MERGE
    then: list[Stage] = Field(
        default=[],
        max_length=20,
        description="further stages, one verb each; each starts from the previous one's output",
    )
    serve: Serve | None = Field(
        default=None, description="server settings for real sites, with federate: {clients: sites}"
    )
    resources: Resources = Field(default=Resources(), description="cluster resources to reserve")
    schedule: Schedule = Field(default=Schedule(), description="scheduling options for the controller's queue")
    tracking: Tracking = Field(default=Tracking(), description="MLflow tracking")
    state: str = Field(
        default="./runs", min_length=1, description="folder that stores runs: journals, snapshots and models"
    )
    storage: str | None = Field(
        default=None,
        min_length=1,
        description="backup location for journals and snapshots: a path, s3:// or gs://; null: no backup",
    )
    keep_journal: Literal["all", "since_snapshot"] = Field(
        default="all",
        description="how much of the journal to keep; since_snapshot saves disk space, but replay needs all",
    )
    seed: int = Field(default=0, ge=0, lt=2**63, description="random seed of the run")
    threads: int = Field(
        default_factory=_usual_threads,
        ge=1,
        le=1_024,
        description="torch.set_num_threads in each worker process; by default its whole cores from "
        "resources.per_worker",
        json_schema_extra={"default": 1},
    )
    deterministic: Literal["strict", "warn", "off"] = Field(
        default="strict",
        description="handling of nondeterministic operations: strict rejects them, warn logs them; with warn or off, "
        "replay compares only decisions",
    )
    evaluation_batch_size: int = Field(default=250, ge=1, le=1000, description="batch size for evaluation")
    evaluation_precision: Literal["float32", "bfloat16", "float16"] = Field(
        default="float32", description="autocast precision for evaluation"
    )
    times: Times = Field(default=Times(), description="intervals and timeouts")
    inject: Inject = Field(default=Inject(), description="fault injection, for demonstrations")
    behavior: SkipJsonSchema[int] = Field(default=BEHAVIOR, ge=1, le=BEHAVIOR)  # recorded by Ripieno, not by users

    @property
    def exact(self) -> bool:
        """Whether a replay promises the run's weights bit for bit, and not only its decisions."""
        return self.deterministic == "strict" and (self.train is None or self.train.exchange_dtype == "int32")

    @property
    def of_files(self) -> bool:
        """Whether it merges models with no task to judge them by: as a stream from files into files, by no worker."""
        return not self.task and self.merge is not None

    @property
    def served(self) -> Serve | None:
        """How this run's workers dial in; None: they are launched."""
        return self.serve if self.section.real else None

    def tracking_uri(self, state: Path) -> str:
        """Where this run is tracked: as given, else a SQLite file beside the state folder.

        state: that folder as it was found; `self.state` may be relative, and a resumed run may start elsewhere.
        """
        return self.tracking.uri or f"sqlite:///{state.resolve().parent / 'mlflow.db'}"

    @property
    def canonical_json(self) -> str:
        """Every value, defaults included, in one fixed order: equal specs, equal text."""
        return json.dumps(self.model_dump(mode="json"), sort_keys=True, separators=(",", ":"), ensure_ascii=False)

    @property
    def sha256(self) -> str:
        """Of the canonical JSON."""
        return hashlib.sha256(self.canonical_json.encode()).hexdigest()
