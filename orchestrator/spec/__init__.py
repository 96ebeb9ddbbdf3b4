"""The spec: its schema, its parser and its validation rules.

Start at `top_level_schema.py`. Its part of `trainers/` is `training/training_loop_options.py`, which declares the
options of every verb that trains.
"""

from ripieno.orchestrator.spec.federate_section import Federate
from ripieno.orchestrator.spec.federated_server_section import Serve
from ripieno.orchestrator.spec.field_validation import load
from ripieno.orchestrator.spec.json_schema_lookup import json_schema
from ripieno.orchestrator.spec.merge_section import Merge
from ripieno.orchestrator.spec.predict_section import Predict
from ripieno.orchestrator.spec.quorum_options import Quorum
from ripieno.orchestrator.spec.search_section import Search
from ripieno.orchestrator.spec.shared_sections import (
    EveryEpochs,
    EveryRounds,
    Inject,
    OneOf,
    Optimizer,
    PerWorker,
    Resources,
    Section,
    Slow,
    Times,
    Tracking,
    VerbSection,
)
from ripieno.orchestrator.spec.top_level_schema import SECTIONS, VERBS, Spec, Stage
from ripieno.orchestrator.spec.train_section import Train
from ripieno.orchestrator.spec.validation_errors import Problem, SpecInvalid

__all__ = [
    "SECTIONS",
    "VERBS",
    "EveryEpochs",
    "EveryRounds",
    "Federate",
    "Inject",
    "Merge",
    "OneOf",
    "Optimizer",
    "PerWorker",
    "Predict",
    "Problem",
    "Quorum",
    "Resources",
    "Search",
    "Section",
    "Serve",
    "Slow",
    "Spec",
    "SpecInvalid",
    "Stage",
    "Times",
    "Tracking",
    "Train",
    "VerbSection",
    "json_schema",
    "load",
]
