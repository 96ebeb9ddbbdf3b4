"""The strategies of synchronous data-parallel training."""

from ripieno.orchestrator.verbs.train.strategy.all_reduce_training import CollectiveTraining
from ripieno.orchestrator.verbs.train.strategy.overlapped_local_sgd import OverlappedTraining
from ripieno.orchestrator.verbs.train.strategy.reduce_lr_on_plateau import OnPlateau
from ripieno.orchestrator.verbs.train.strategy.sync_training import SyncTraining
from ripieno.orchestrator.verbs.train.strategy.sync_training_settings import (
    Checkpoints,
    Collective,
    EarlyStopping,
    GlobalBatch,
    Lawa,
    LearningRate,
    LocalSteps,
    SyncTrainingSettings,
)

__all__ = [
    "Checkpoints",
    "Collective",
    "CollectiveTraining",
    "EarlyStopping",
    "GlobalBatch",
    "Lawa",
    "LearningRate",
    "LocalSteps",
    "OnPlateau",
    "OverlappedTraining",
    "SyncTraining",
    "SyncTrainingSettings",
]
