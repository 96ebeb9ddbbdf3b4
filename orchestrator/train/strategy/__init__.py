"""The strategy of synchronous data-parallel training."""

from ripieno.orchestrator.train.strategy.reduce_lr_on_plateau import OnPlateau
from ripieno.orchestrator.train.strategy.sync_training import SyncTraining
from ripieno.orchestrator.train.strategy.sync_training_settings import (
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
    "EarlyStopping",
    "GlobalBatch",
    "Lawa",
    "LearningRate",
    "LocalSteps",
    "OnPlateau",
    "SyncTraining",
    "SyncTrainingSettings",
]
